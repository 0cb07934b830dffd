//! Commands `limit set` and `limit show`.

use super::Context;
use crate::{
    args::Limit,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Limit) -> Result<Code, Failure> {
    let links = match args {
        Limit::Set { limits } => crate::limit::set(&context.client, limits).await?,
        Limit::Show => context.client.links().await?,
    };
    context.print(|| render::site::links(&links), || render::json::links(&links));
    Ok(Code::Done)
}
