//! `token` and `certificate`: who may join the site, and who is expelled.

use rackferry_client::{Error, rpc};
use rackferry_proto::v1::{
    ExpelCertificateRequest, ListExpelledCertificatesRequest, ReadmitCertificateRequest,
};
use rackferry_text::print;

use super::{Context, confirm};
use crate::{
    args::{Certificate, Token},
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Certificate) -> Result<Code, Failure> {
    match args {
        Certificate::Expel { name, serial, force, yes } => {
            if !yes {
                let what = match &serial {
                    None => format!("Every certificate of {name}"),
                    Some(serial) => format!("The certificate {serial} of {name}"),
                };
                print::note(format_args!(
                    "{what} is now refused by all coordinators and agents, and its connections are closed.\n\
                     VMs of an expelled host keep running there, but cannot move."
                ));
                confirm::type_name(&name)?;
            }
            let serial = serial.unwrap_or_default();
            let request = ExpelCertificateRequest { name, serial, force };
            let answer = rpc!(context.client, enrolment.expel_certificate, request).await?;
            let expelled = answer.certificate.ok_or(Error::Answer("certificate"))?;
            let text = || format!("{} is expelled", render::expelled::name(&expelled));
            context.print(text, || render::json::expelled(std::slice::from_ref(&expelled)));
        }
        Certificate::Readmit { name, serial } => {
            let serial = serial.unwrap_or_default();
            let request = ReadmitCertificateRequest { name, serial };
            rpc!(context.client, enrolment.readmit_certificate, request.clone()).await?;
            let text = || format!("{} is readmitted", request.name);
            context.print(text, || render::json::expelled(&[]));
        }
        Certificate::List => {
            let request = ListExpelledCertificatesRequest {};
            let all = rpc!(context.client, enrolment.list_expelled_certificates, request)
                .await?
                .certificates;
            let table = || render::expelled::list(&all, context.client.now_unix_ms());
            context.print(table, || render::json::expelled(&all));
        }
    }
    Ok(Code::Done)
}

pub async fn token(context: &Context, args: Token) -> Result<Code, Failure> {
    let Token::Create { host, ttl } = args;
    let ttl_seconds = u32::try_from(ttl.as_secs().max(1)).unwrap_or(u32::MAX);
    let created = context.client.create_token(&host, ttl_seconds).await?;
    // The token and nothing else: it goes into a file or a pipe.
    context.print(|| created.token.clone(), || render::json::token(&created));
    Ok(Code::Done)
}
