//! The gRPC service for joining hosts.

use std::time::Duration;

use rackferry_fleet::{
    Act, Action, Caller as By, Done, ExpelledRecord, Fleet, HostName, Refusal, TokenRecord,
};
use rackferry_proto::{
    Reason, refuse,
    v1::{
        CreateTokenRequest, CreateTokenResponse, ExpelCertificateRequest, ExpelCertificateResponse,
        JoinRequest, JoinResponse, ListExpelledCertificatesRequest,
        ListExpelledCertificatesResponse, ReadmitCertificateRequest, ReadmitCertificateResponse,
        RenewRequest, RenewResponse, enrolment_service_server::EnrolmentService,
        join_service_server::JoinService,
    },
};
use rackferry_text::causes;
use rackferry_tls::{
    Authority, Expelled, Identity, Role, Token,
    authorities::fingerprint,
    authority::{AuthorityError, LIFE},
    grpc::Caller,
    identity::NAME_LIMIT,
    token::digest_of_secret,
};
use tonic::{Request, Response, Status};

use super::{
    Reply, Services, answer,
    audit::{self, recorded},
    expulsion,
};
use crate::convert;

/// How long a token lasts, unless the admin says otherwise.
const TOKEN_LIFE: Duration = Duration::from_secs(3600);
/// The longest: a token that lies about is a way in.
const TOKEN_LIFE_MAX: Duration = Duration::from_secs(7 * 86_400);

impl Services {
    /// The CA, if its key is here: looked for each time, so that it can come and go.
    fn authority(&self) -> Result<Authority, Status> {
        let tls = self.tls.as_ref().ok_or_else(|| {
            refuse(Reason::NoAuthority, "TLS is off at this site: hosts need no certificates")
        })?;
        Authority::load(tls.dir()).map_err(|error| {
            tracing::warn!(error = %causes(&error), "this coordinator cannot issue certificates");
            let text = "the leader has no ca.key in its certificate folder";
            refuse(Reason::NoAuthority, text)
        })
    }

    /// Refuses an agent that needs a certificate of another CA than this one. It asks every hour:
    /// that is no event.
    fn signs_as(&self, wanted: &str) -> Result<(), Status> {
        if wanted.is_empty() || fingerprint(&self.authority()?.pem) == wanted {
            return Ok(());
        }
        let text = "the leader still has the old CA's key; reissue its certificate from the new CA";
        Err(refuse(Reason::NoAuthority, text))
    }

    async fn token(
        &self,
        message: CreateTokenRequest,
        act: Act,
    ) -> Result<CreateTokenResponse, Status> {
        let CreateTokenRequest { host, ttl_seconds } = message;
        check_name(&host, "host")?;
        let life = match ttl_seconds {
            0 => TOKEN_LIFE,
            seconds => Duration::from_secs(seconds.into()),
        };
        if life > TOKEN_LIFE_MAX {
            return Err(refuse(Reason::InvalidArgument, "a token is valid for 7 days at most"));
        }
        let token =
            Token::new(&self.authority()?.pem).map_err(|error| Status::internal(causes(&error)))?;
        let digest = digest_of_secret(&token.secret());
        let lasts = format!("good for {} s", life.as_secs());
        let life_ms = u64::try_from(life.as_millis()).unwrap_or(u64::MAX);
        let name = host.clone();
        let expires = self.handle.act(act, move |fleet, now, out| {
            let expires = now.after_ms(life_ms);
            let token = TokenRecord { host: HostName::new(name), digest, expires };
            fleet.create_token(token, now, out)?;
            Ok(Done::new(fleet.calendar().present().unix_ms(expires), lasts))
        });
        let expires_unix_ms = expires.await?;
        tracing::info!(%host, "a token was made");
        Ok(CreateTokenResponse { token: token.expose(), expires_unix_ms })
    }

    /// `by` is the caller as far as its connection says.
    async fn admit_host(&self, message: JoinRequest, by: By) -> Result<JoinResponse, Status> {
        let JoinRequest { secret, host, request_pem } = message;
        // The name is logged, whoever calls.
        check_name(&host, "host")?;
        let name = HostName::new(host.clone());
        let digest = digest_of_secret(&secret);
        let warn = |host: &HostName| tracing::warn!(%host, "a token was refused");
        // For any caller that reaches the port: no key is read and nothing is signed for one
        // without a token.
        let of = name.clone();
        let its = digest.clone();
        let held = self.handle.ask(move |fleet, now| fleet.check_token(&of, &its, now)).await?;
        answer(held).inspect_err(|_| warn(&name))?;
        // Made before the token is used up: what can fail has failed by then.
        let authority = self.authority()?;
        let certificate_pem = sign(&authority, &request_pem, &host)?;
        let by = By { role: "token".to_owned(), name: host.clone(), ..by };
        let act = Act::new(by, Action::Join, host.clone());
        let used = self.handle.act(act, move |fleet, now, out| {
            fleet.use_token(&name, &digest, now, out).inspect_err(|_| warn(&name))?;
            Ok(Done::new((), "a certificate was issued"))
        });
        used.await?;
        tracing::info!(%host, "joined the site");
        Ok(JoinResponse { certificate_pem, ca_pem: authority.pem })
    }
}

pub(super) fn check_name(name: &str, of: &str) -> Result<(), Status> {
    let length = name.chars().count();
    if length == 0 || length > NAME_LIMIT || name.chars().any(char::is_control) {
        let text = format!("a {of}'s name has 1 to {NAME_LIMIT} characters");
        return Err(refuse(Reason::InvalidArgument, text));
    }
    Ok(())
}

fn sign(authority: &Authority, request: &str, host: &str) -> Result<String, Status> {
    let holder = Identity::new(Role::Agent, host);
    authority.sign(request, &holder, LIFE).map_err(|error| match error {
        AuthorityError::Request | AuthorityError::Name(_) => {
            refuse(Reason::InvalidArgument, causes(&error))
        }
        other => Status::internal(other.to_string()),
    })
}

#[tonic::async_trait]
impl EnrolmentService for Services {
    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Reply<CreateTokenResponse> {
        self.handle.admit().await?;
        recorded(&self.handle, request, |message, act| self.token(message, act)).await
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Reply<RenewResponse> {
        self.handle.admit().await?;
        self.signs_as(&request.get_ref().authority)?;
        let caller = request.extensions().get::<Caller>().cloned();
        recorded(&self.handle, request, |RenewRequest { request_pem, .. }, act| async move {
            let Some(Caller::Known(shown)) = caller else {
                return Err(refuse(Reason::NotPermitted, "there is no certificate to renew"));
            };
            let identity = &shown.identity;
            // Its connection is about to end; until then it must not get another certificate.
            if self.tls.as_ref().is_some_and(|tls| tls.denies(&shown)) {
                return Err(convert::refusal(&Refusal::Expelled(identity.name.clone())));
            }
            let authority = self.authority()?;
            let certificate_pem = sign(&authority, &request_pem, &identity.name)?;
            self.record(&act, "").await?;
            tracing::info!(host = identity.name, "its certificate was renewed");
            Ok(RenewResponse { certificate_pem, ca_pem: authority.pem })
        })
        .await
    }

    async fn expel_certificate(
        &self,
        request: Request<ExpelCertificateRequest>,
    ) -> Reply<ExpelCertificateResponse> {
        self.handle.admit().await?;
        let caller = request.extensions().get::<Caller>().cloned();
        recorded(&self.handle, request, |request, act| async move {
            let expelled = expulsion::requested(request.name.clone(), &request.serial)?;
            let voters = self.voters();
            expulsion::check(&request, &expelled, caller.as_ref(), self.tls.as_ref(), voters)?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                let record = expulsion::record(expelled, caller.as_ref(), now);
                fleet.expel(record.clone(), now, out)?;
                let record = convert::expelled(record, fleet.calendar());
                Ok(Done::new(record, if request.force { "forced" } else { "" }))
            };
            let certificate = Some(self.handle.act(act, turn).await?);
            Ok(ExpelCertificateResponse { certificate })
        })
        .await
    }

    async fn readmit_certificate(
        &self,
        request: Request<ReadmitCertificateRequest>,
    ) -> Reply<ReadmitCertificateResponse> {
        self.handle.admit().await?;
        recorded(&self.handle, request, |request, act| async move {
            let Expelled { name, serial } = expulsion::requested(request.name, &request.serial)?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.readmit(&name, serial.as_deref(), now, out)?;
                Ok(Done::new((), ""))
            };
            self.handle.act(act, turn).await?;
            Ok(ReadmitCertificateResponse {})
        })
        .await
    }

    async fn list_expelled_certificates(
        &self,
        _: Request<ListExpelledCertificatesRequest>,
    ) -> Reply<ListExpelledCertificatesResponse> {
        self.handle.admit().await?;
        let listed = |fleet: &Fleet| {
            let shown = |one: &ExpelledRecord| convert::expelled(one.clone(), fleet.calendar());
            fleet.expelled().map(shown).collect()
        };
        let certificates = self.handle.ask(move |fleet, _| listed(fleet)).await?;
        Ok(Response::new(ListExpelledCertificatesResponse { certificates }))
    }
}

#[tonic::async_trait]
impl JoinService for Services {
    async fn join(&self, request: Request<JoinRequest>) -> Reply<JoinResponse> {
        self.handle.admit().await?;
        let by = audit::caller(request.extensions());
        recorded(&self.handle, request, |message, _| self.admit_host(message, by)).await
    }
}
