//! Expulsion of certificates: checks of requests.

use rackferry_fleet::{ExpelledRecord, Moment};
use rackferry_proto::{Reason, refuse, v1::ExpelCertificateRequest};
use rackferry_tls::{Expelled, Tls, grpc::Caller, trust};
use tonic::Status;

use super::{enrolment::check_name, majority::Voters};

/// What is asked for, checked.
pub fn requested(name: String, serial: &str) -> Result<Expelled, Status> {
    check_name(&name, "certificate")?;
    let serial = match serial {
        "" => None,
        text => Some(trust::serial(text).ok_or_else(|| {
            let text = "the serial number must be hexadecimal, as shown by: openssl x509 -noout -serial -in cert.pem";
            refuse(Reason::InvalidArgument, text)
        })?),
    };
    Ok(Expelled { name, serial })
}

/// Refuses what would shut out the caller, or leave no majority of coordinators, unless it is
/// forced.
pub fn check(
    request: &ExpelCertificateRequest,
    expelled: &Expelled,
    caller: Option<&Caller>,
    tls: Option<&Tls>,
    voters: Voters,
) -> Result<(), Status> {
    if request.force {
        return Ok(());
    }
    if let Some(Caller::Known(shown)) = caller
        && shown.identity.name == expelled.name
    {
        let identity = &shown.identity;
        let text =
            format!("this would expel yourself ({identity}): ask another admin, or use --force");
        return Err(refuse(Reason::NotPermitted, text));
    }
    let Some(tls) = tls else { return Ok(()) };
    let concerns = |addr: &str| {
        // One that was not called is this one, or does not answer anyway.
        let shown = tls.dialled(addr).unwrap_or_else(|| tls.own());
        let is = expelled.serial.as_ref().is_none_or(|serial| *serial == shown.serial);
        is && shown.identity.name == expelled.name
    };
    let instead = "Issue that coordinator another certificate first, or remove it (rackferry cluster remove). --force \
                   expels it anyway.";
    let what = format!("expelling {}", expelled.name);
    voters.silenced(|_, addr| concerns(addr)).check_majority(&what, instead)
}

/// The record that expels, as the caller asks for it.
pub fn record(expelled: Expelled, caller: Option<&Caller>, at: Moment) -> ExpelledRecord {
    let by = match caller {
        Some(Caller::Known(shown)) => shown.identity.to_string(),
        _ => String::new(),
    };
    ExpelledRecord { name: expelled.name, serial: expelled.serial, by, at }
}
