//! Command `check`.

use rackferry_client::rpc;
use rackferry_proto::v1::{CheckVmsRequest, CheckVmsResponse};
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
    };
    let CheckVmsResponse { vms, unmanaged } =
        rpc!(context.client, checks.check_vms, request).await?;
    let [vms, unmanaged] = [vms, unmanaged].map(rackferry_proto::convert::all);
    let all = || render::check::vms(&[&vms[..], &unmanaged[..]].concat());
    context.print(all, || render::json::checks(&vms, &unmanaged));
    Ok(exit::of_checks(&vms, &unmanaged))
}
