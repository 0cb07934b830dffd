//! Command `vm show`.

use super::Context;
use crate::{
    exit::{self, Code, Failure},
    render,
};

pub async fn show(context: &Context, vm: String) -> Result<Code, Failure> {
    let detail = context.client.vm(&vm).await?;
    context.print(
        || render::vm::detail(&detail, context.client.now_unix_ms()),
        || render::json::vm(&detail),
    );
    Ok(exit::of_problems(&detail.problems))
}
