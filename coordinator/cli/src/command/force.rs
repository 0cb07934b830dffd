//! Command `force-switchover`.

use rackferry_model::MigrationId;

use super::Context;
use crate::{
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, id: String) -> Result<Code, Failure> {
    if id.parse::<MigrationId>().is_err() {
        return Err(Failure::Migration(id));
    }
    let migration = context.client.force_switchover(&id).await?;
    context.print(
        || render::migration::forced(&migration),
        || render::json::migration(&migration, Code::Done),
    );
    Ok(Code::Done)
}
