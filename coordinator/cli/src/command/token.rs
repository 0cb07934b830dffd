//! Command `token`.

use rackferry_client::rpc;
use rackferry_proto::v1::CreateTokenRequest;

use super::Context;
use crate::{
    args::Token,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Token) -> Result<Code, Failure> {
    let Token::Create { host, ttl } = args;
    if host == rackferry_model::name::ANY_HOST {
        context.client.require(1, "a token for all new hosts")?;
    }
    let ttl_seconds = u32::try_from(ttl.as_secs().max(1)).unwrap_or(u32::MAX);
    let request = CreateTokenRequest { host, ttl_seconds };
    let created = rpc!(context.client, enrolment.create_token, request).await?;
    // The token and nothing else: it goes into a file or a pipe.
    context.print(|| created.token.clone(), || render::json::token(&created));
    Ok(Code::Done)
}
