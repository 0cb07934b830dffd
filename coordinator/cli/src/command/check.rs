//! Command `check`.

use rackferry_client::rpc;
use rackferry_proto::v1::{CheckVmsRequest, CheckVmsResponse, ProtectionMode};
use rackferry_proto::{Reason, refuse};
use rackferry_text::list::Names;

use super::Context;
use crate::{
    args::Check,
    exit::{self, Code, Failure},
    render,
};

pub async fn run(context: &Context, check: Check) -> Result<Code, Failure> {
    let request = CheckVmsRequest {
        places: Names::all(check.places),
        targets: Names::all(check.to),
        verify: check.verify,
        post_copy: check.post_copy,
        protect: check.protect,
        mode: check.mode.map(ProtectionMode::from).unwrap_or_default().into(),
    };
    let CheckVmsResponse { vms, unmanaged, of_protection } =
        rpc!(context.client, checks.check_vms, request).await?;
    if check.protect && !of_protection {
        let why = "the coordinator is too old for --protect; update it".to_owned();
        return Err(refuse(Reason::InvalidArgument, why).into());
    }
    let verb = if of_protection { "be protected" } else { "move" };
    let [vms, unmanaged] = [vms, unmanaged].map(rackferry_proto::convert::all);
    let all = || render::check::vms(&[&vms[..], &unmanaged[..]].concat(), verb);
    context.print(all, || render::json::checks(&vms, &unmanaged));
    Ok(exit::of_checks(&vms, &unmanaged))
}
