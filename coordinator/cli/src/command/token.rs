//! Command `token`.

use super::Context;
use crate::{
    args::Token,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Token) -> Result<Code, Failure> {
    let Token::Create { host, ttl } = args;
    let ttl_seconds = u32::try_from(ttl.as_secs().max(1)).unwrap_or(u32::MAX);
    let created = context.client.create_token(&host, ttl_seconds).await?;
    // The token and nothing else: it goes into a file or a pipe.
    context.print(|| created.token.clone(), || render::json::token(&created));
    Ok(Code::Done)
}
