//! Conversion between protobuf messages and the fleet's own types; requests are validated here,
//! once. Types of the model are converted by [`rackferry_proto::convert`].

mod balance;
mod content;
mod event;
mod expelled;
mod forecast;
mod incoming;
mod inventory;
mod limit;
mod outgoing;
mod preparation;
mod request;
mod view;
mod vms;

pub use balance::{Goal, batch, batch_request, rebalance_request, weighed};
pub use content::{images, vm_content};
pub use event::event;
pub use expelled::{denial, expelled};
pub use forecast::{
    add_shut_off, from_its_start, kept_figures, memory, rack_sharing, vm_forecast, with_forecast,
    with_forecasts, with_rest,
};
pub use incoming::{check_report, said};
pub use inventory::{add_labels, import, inventory, links, summary_of};
pub use outgoing::order;
pub use preparation::{preparation, preparation_request, to_prepare};
pub use request::{
    REASON_LIMIT, evacuation_request, link_limits, migration_request, places, places_or_none,
    protect_request, refusal, restore_request,
};
pub use view::{evacuation, host, migration, plan, problem, staying, vm, vm_detail};
pub use vms::Details;
