//! What coordinators and agents tell each other. Their rules and the simulation speak these types;
//! messages carry them ([`rackferry-proto`](../../rackferry_proto/index.html)).

mod group;
mod order;
mod report;
mod session;
mod spec;

pub use group::{
    GROUP_PORT, GROUP_VMS_MAX, GUEST_TEXT_MAX, GuestOrder, GuestReport, Step, StepState, Table,
    is_address,
};
pub use order::{Hold, Member, Order, PrepareTarget, StartSource};
pub use report::{
    Devices, Hello, HostProblem, LeftImages, STRANGERS_NAMED, Said, Strangers, VmReport,
};
pub use session::{Activity, Progress, SessionEnd, SessionFigures};
pub use spec::SpecText;
