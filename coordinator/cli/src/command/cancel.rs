//! Command `cancel`: an evacuation, a migration or a batch of moves.

use rackferry_model::{BatchId, EvacuationId, MigrationId, PreparationId};

use super::{Context, balance};
use crate::{
    args::Cancel,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Cancel) -> Result<Code, Failure> {
    let id = args.id;
    if id.parse::<EvacuationId>().is_ok() {
        let evacuation = context.client.cancel_evacuation(&id).await?;
        context.print(
            || render::evacuation::cancelled(&evacuation),
            || render::json::evacuation(&evacuation, &[], Code::Done),
        );
    } else if id.parse::<MigrationId>().is_ok() {
        let migration = context.client.cancel_migration(&id).await?;
        context.print(
            || render::migration::cancelled(&migration),
            || render::json::migration(&migration, Code::Done),
        );
    } else if id.parse::<BatchId>().is_ok() {
        return balance::cancel(context, id, Vec::new()).await;
    } else if id.parse::<PreparationId>().is_ok() {
        return Err(Failure::Usage(format!("to end a preparation, run: rackferry unprepare {id}")));
    } else {
        return Err(Failure::Name(id));
    }
    Ok(Code::Done)
}
