//! Commands `migration list` and `migration show`.

use rackferry_client::ending;
use rackferry_model::MigrationId;

use super::{Context, watch_one};
use crate::{
    args::Migration,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Migration) -> Result<Code, Failure> {
    match args {
        Migration::List { all, vm } => list(context, all, vm).await,
        Migration::Show { id, watch } => show(context, id, watch).await,
    }
}

async fn list(context: &Context, all: bool, vm: Option<String>) -> Result<Code, Failure> {
    let mut migrations = context.client.migrations(!all && vm.is_none()).await?;
    migrations.retain(|one| vm.as_ref().is_none_or(|vm| one.vm == *vm));
    if let Some(vm) = vm.filter(|_| migrations.is_empty()) {
        context.client.vm(&vm).await?;
    }
    context.print(
        || render::migration::list(&migrations, context.client.now_unix_ms()),
        || render::json::migrations(&migrations),
    );
    Ok(Code::Done)
}

async fn show(context: &Context, id: String, watch: bool) -> Result<Code, Failure> {
    if id.parse::<MigrationId>().is_err() {
        return Err(Failure::Migration(id));
    }
    let migration = context.client.migration(&id).await?;
    if watch {
        return watch_one::to_the_end(context, migration, None).await;
    }
    let code = ending::of_migration(&migration);
    context.print(
        || render::migration::detail(&migration, context.client.now_unix_ms()),
        || render::json::migration(&migration, code),
    );
    Ok(code)
}
