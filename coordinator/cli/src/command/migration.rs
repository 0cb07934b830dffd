//! Commands on single migrations: start, force, list and show.

use rackferry_client::{StartedMigration, ending};
use rackferry_model::MigrationId;
use rackferry_proto::v1::CreateMigrationRequest;

use super::{Context, request_id, watch_one};
use crate::{
    args::{Migrate, Migration},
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
    id.parse::<MigrationId>().map_err(|_| Failure::Migration(id.clone()))?;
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

pub async fn force_switchover(context: &Context, id: String) -> Result<Code, Failure> {
    id.parse::<MigrationId>().map_err(|_| Failure::Migration(id.clone()))?;
    let migration = context.client.force_switchover(&id).await?;
    context.print(
        || render::migration::forced(&migration),
        || render::json::migration(&migration, Code::Done),
    );
    Ok(Code::Done)
}

pub async fn start(context: &Context, args: Migrate) -> Result<Code, Failure> {
    let request = CreateMigrationRequest {
        vm: args.vm,
        target_host: args.to,
        options: Some(args.how.options().into()),
        request_id: request_id(args.wait.request_id),
    };
    let StartedMigration { migration, uncordoned_hosts, warned, .. } =
        context.client.start_migration(request).await?;
    super::tell_uncordoned(&uncordoned_hosts, false);
    super::warn_of_checks(&warned);
    if args.wait.follow.detach {
        context.print(
            || render::migration::detached(&migration),
            || render::json::detached_migration(&migration),
        );
        return Ok(Code::Done);
    }
    watch_one::to_the_end(context, migration, args.wait.follow.timeout).await
}
