//! Command `migrate`.

use rackferry_proto::v1::CreateMigrationRequest;

use super::{Context, request_id, watch_one};
use crate::{
    args::Migrate,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Migrate) -> Result<Code, Failure> {
    let request = CreateMigrationRequest {
        vm: args.vm,
        target_host: args.to,
        options: Some(args.how.options().into()),
        request_id: request_id(args.wait.request_id),
    };
    let (migration, uncordoned) = context.client.migrate(request).await?;
    super::tell_uncordoned(&uncordoned, false);
    if args.wait.follow.detach {
        context.print(
            || render::migration::detached(&migration),
            || render::json::detached_migration(&migration),
        );
        return Ok(Code::Done);
    }
    watch_one::to_the_end(context, migration, args.wait.follow.timeout).await
}
