//! Command `rack show`.

use super::Context;
use crate::{
    exit::{Code, Failure},
    render,
};

pub async fn show(context: &Context, rack: String) -> Result<Code, Failure> {
    let detail = context.client.rack(&rack).await?;
    context.print(|| render::rack::detail(&detail), || render::json::rack(&detail));
    Ok(Code::Done)
}
