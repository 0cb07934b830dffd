//! The CA of a site.

use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use thiserror::Error;
use time::{Duration, OffsetDateTime};

use crate::{
    authorities::{of_key, united},
    files::{self, CA, CA_KEY, CERTIFICATE, FileError, KEY},
    identity::{Identity, NAME_LIMIT},
};

/// How long a CA lasts.
const CA_LIFE: Duration = Duration::days(3650);
/// How long a certificate lasts, unless its issuer asks for another time.
pub const LIFE: Duration = Duration::days(365);
/// Clocks of a site may differ by this much.
const SKEW: Duration = Duration::minutes(5);

/// The CA cannot make or load what was asked of it.
#[derive(Debug, Error)]
pub enum AuthorityError {
    /// A file of the CA fails.
    #[error(transparent)]
    File(#[from] FileError),
    /// The folder has a CA already.
    #[error("{0} already contains a CA: choose an empty folder")]
    Exists(String),
    /// The key is of no certificate beside it.
    #[error(
        "ca.key in {0} is not the key of any certificate in ca.pem beside it: put the certificate of its CA there, too"
    )]
    Foreign(String),
    /// The name cannot stand in a certificate.
    #[error(
        "{0:?} is not a valid name: use 1 to {NAME_LIMIT} characters without control characters"
    )]
    Name(String),
    /// The request for a certificate is none.
    #[error("the request for a certificate is damaged, or not signed by its own key")]
    Request,
    /// The library refuses to make the certificate.
    #[error("making a certificate")]
    Make(#[from] rcgen::Error),
}

/// The CA of a site. The holder of its key decides which programs and people belong to the site.
pub struct Authority {
    /// Its certificate, and behind it those of other CAs that the site trusts while one is
    /// replaced.
    pub pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Makes a CA, and leaves its files in a folder.
    pub fn create(dir: &Path) -> Result<Self, AuthorityError> {
        if dir.join(CA).exists() || dir.join(CA_KEY).exists() {
            return Err(AuthorityError::Exists(dir.display().to_string()));
        }
        files::make_folder(dir)?;
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "Rackferry site CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        lasts(&mut params, CA_LIFE);
        let pem = params.self_signed(&key)?.pem();
        files::write_secret(&dir.join(CA_KEY), key.serialize_pem().as_bytes())?;
        files::write(&dir.join(CA), pem.as_bytes())?;
        Ok(Self { issuer: Issuer::from_ca_cert_pem(&pem, key)?, pem })
    }

    /// Makes a CA that replaces the one of another folder: programs that get certificates of it
    /// trust both.
    pub fn replace(dir: &Path, old: &Path) -> Result<Self, AuthorityError> {
        let old = files::read_text(&old.join(CA))?;
        let new = Self::create(dir)?;
        let pem = united(&new.pem, &old);
        files::write(&dir.join(CA), pem.as_bytes())?;
        Ok(Self { pem, ..new })
    }

    /// Loads the CA whose files are in a folder; other CAs may stand beside its certificate.
    ///
    /// # Errors
    /// If a file is missing, damaged, or its key can be read by others, or is another CA's.
    pub fn load(dir: &Path) -> Result<Self, AuthorityError> {
        let pem = files::read_text(&dir.join(CA))?;
        let path = dir.join(CA_KEY);
        let key = KeyPair::from_pem(&files::read_secret(&path)?)
            .map_err(|_| FileError::Malformed { path, what: "a private key in PEM" })?;
        let own = of_key(&pem, key.public_key_raw());
        let own = own.ok_or_else(|| AuthorityError::Foreign(dir.display().to_string()))?;
        // First: tokens name the first one, and hosts that join compare it.
        Ok(Self { issuer: Issuer::from_ca_cert_pem(own, key)?, pem: united(own, &pem) })
    }

    /// Signs a certificate for `holder`. Of the request only the key is used; nothing else in it is
    /// believed.
    pub fn sign(
        &self,
        request: &str,
        holder: &Identity,
        life: Duration,
    ) -> Result<String, AuthorityError> {
        let mut asked = CertificateSigningRequestParams::from_pem(request)
            .map_err(|_| AuthorityError::Request)?;
        asked.params = of(holder, life)?;
        Ok(asked.signed_by(&self.issuer)?.pem())
    }

    /// Makes a new key and its certificate, as the files of a program in a folder.
    ///
    /// # Errors
    /// If the folder cannot be written, or the name cannot stand in a certificate.
    pub fn issue(
        &self,
        dir: &Path,
        holder: &Identity,
        life: Duration,
    ) -> Result<(), AuthorityError> {
        let request = Request::new()?;
        let certificate = self.sign(request.pem(), holder, life)?;
        Ok(request.keep(dir, &certificate, &self.pem)?)
    }

    /// Leaves the CA in another folder, whose program shall be able to sign.
    pub fn lend(&self, dir: &Path) -> Result<(), FileError> {
        let key = self.issuer.key().serialize_pem();
        files::write_secret(&dir.join(CA_KEY), key.as_bytes())
    }
}

/// What stands in the certificate of `holder`.
fn of(holder: &Identity, life: Duration) -> Result<CertificateParams, AuthorityError> {
    let Identity { role, name } = holder;
    let length = name.chars().count();
    if length == 0 || length > NAME_LIMIT || name.chars().any(char::is_control) {
        return Err(AuthorityError::Name(name.clone()));
    }
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, role.as_str());
    params.distinguished_name.push(DnType::CommonName, name.as_str());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if let Some(dns) = role.server_name() {
        params.subject_alt_names = vec![SanType::DnsName(dns.try_into()?)];
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;
    lasts(&mut params, life);
    Ok(params)
}

fn lasts(params: &mut CertificateParams, life: Duration) {
    let now = OffsetDateTime::now_utc();
    params.not_before = now - SKEW;
    params.not_after = now + life;
}

/// A key that is to get a certificate. The key never leaves the program that made it.
pub struct Request {
    key: KeyPair,
    pem: String,
}

impl Request {
    /// Makes a key, and a request that proves it.
    pub fn new() -> Result<Self, AuthorityError> {
        let key = KeyPair::generate()?;
        let pem = CertificateParams::default().serialize_request(&key)?.pem()?;
        Ok(Self { key, pem })
    }

    /// The request, as the CA reads it (PEM).
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Leaves the files of a program in a folder: first the key, last the certificate. A program
    /// that runs there takes them up when they fit.
    pub fn keep(&self, dir: &Path, certificate: &str, ca: &str) -> Result<(), FileError> {
        files::make_folder(dir)?;
        files::write_secret(&dir.join(KEY), self.key.serialize_pem().as_bytes())?;
        files::write(&dir.join(CA), ca.as_bytes())?;
        files::write(&dir.join(CERTIFICATE), certificate.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Role, Tls};

    #[test]
    fn a_certificate_that_is_not_valid_yet_starts_a_program_but_replaces_none() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, holder) =
            (temp.path().join("a"), Identity { role: Role::Agent, name: "a".into() });
        let ca = Authority::create(&temp.path().join("ca")).unwrap();
        ca.issue(&dir, &holder, CA_LIFE).unwrap();
        let running = Tls::open(&dir, &[Role::Agent]).unwrap();

        let (request, mut params) = (Request::new().unwrap(), of(&holder, CA_LIFE).unwrap());
        params.not_before += CA_LIFE / 2;
        let early = params.signed_by(&request.key, &ca.issuer).unwrap();
        request.keep(&dir, &early.pem(), &ca.pem).unwrap();
        assert!(running.reload().unwrap_err().to_string().contains("not valid yet"));
        let started = Tls::open(&dir, &[Role::Agent]).unwrap();
        assert_eq!(started.authorities(), running.authorities());
    }
}
