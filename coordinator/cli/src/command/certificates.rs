//! Commands `init` and `issue`, and the certificate that the command line itself uses.

use std::path::{Path, PathBuf};

use rackferry_tls::{
    Authority, Identity, Role, Tls,
    authority::{AuthorityError, LIFE},
};
use time::Duration;

use super::print;
use crate::{
    args::{Init, Issue, IssuedRole, Output},
    exit::{Code, Failure},
    render::json,
};

/// Whom the first coordinator's certificate names, and its folder.
pub const COORDINATOR: &str = "coordinator";
/// The name in the first admin's certificate, and its folder.
pub const ADMIN: &str = "admin";

/// The roles of clients.
const PEOPLE: [Role; 3] = [Role::Viewer, Role::Operator, Role::Admin];

/// The certificate to show: of the folder that is named, or of the usual one. None if TLS is off.
pub fn own(tls: Option<&str>) -> Result<Option<Tls>, Failure> {
    let dir = match tls {
        Some("off") => return Ok(None),
        Some(dir) => PathBuf::from(dir),
        None => usual_folder(),
    };
    if !dir.exists() {
        return Err(Failure::NoCertificate(dir.display().to_string()));
    }
    Ok(Some(Tls::open(&dir, &PEOPLE).map_err(AuthorityError::from)?))
}

pub fn usual_folder() -> PathBuf {
    std::env::var_os("HOME").map(PathBuf::from).unwrap_or_default().join(".config/rackferry")
}

/// Makes a site.
pub fn init(args: &Init, output: Output) -> Result<Code, Failure> {
    let Init { dir, replaces } = args;
    let authority = match replaces {
        Some(old) => Authority::replace(dir, old)?,
        None => Authority::create(dir)?,
    };
    let coordinator = dir.join(COORDINATOR);
    let admin = dir.join(ADMIN);
    issue_coordinator(&authority, &coordinator, COORDINATOR, LIFE)?;
    authority.issue(&admin, &Identity::new(Role::Admin, ADMIN), LIFE)?;
    let mut text = format!(
        "{0}: the CA of the site. Whoever has ca.key can admit programs and people to the site.\n\
         {1}: for the coordinator: copy it, give the copy to the coordinator's user, and set `dir` in its [tls] to it.\n\
         {2}: for you: copy it to ~/.config/rackferry, or use --tls.",
        dir.display(),
        coordinator.display(),
        admin.display()
    );
    if replaces.is_some() {
        text += &format!(
            "\nFirst copy {} over ca.pem of every host, coordinator and person; use no new certificate before `rackferry doctor` \
             says that all hosts trust the new CA.",
            dir.join("ca.pem").display()
        );
    }
    let folders = [("ca", dir), ("coordinator", &coordinator), ("admin", &admin)];
    print(output, || text, || json::folders(&folders));
    Ok(Code::Done)
}

/// Makes a certificate.
pub fn issue(args: &Issue, output: Output) -> Result<Code, Failure> {
    let Issue { role, name, ca, out, days } = args;
    let authority = Authority::load(ca)?;
    let dir = out.clone().unwrap_or_else(|| ca.join(name));
    let life = Duration::days((*days).into());
    let person = |role| authority.issue(&dir, &Identity::new(role, name), life).map(drop);
    match role {
        IssuedRole::Coordinator => issue_coordinator(&authority, &dir, name, life)?,
        IssuedRole::Viewer => person(Role::Viewer)?,
        IssuedRole::Operator => person(Role::Operator)?,
        IssuedRole::Admin => person(Role::Admin)?,
    }
    print(output, || dir.display().to_string(), || json::folders(&[("dir", &dir)]));
    Ok(Code::Done)
}

/// A coordinator gets the CA's key too, so that hosts can join whichever leads.
pub fn issue_coordinator(
    authority: &Authority,
    dir: &Path,
    name: &str,
    life: Duration,
) -> Result<(), AuthorityError> {
    authority.issue(dir, &Identity::new(Role::Coordinator, name), life)?;
    Ok(authority.lend(dir)?)
}
