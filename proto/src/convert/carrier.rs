//! Conversion of carriers' orders and reports.

use std::net::IpAddr;

use rackferry_model::carrier::{
    CARRIED_VMS, CARRIER_ADDRESSES, CARRIER_DISKS, CarriedVm, CarrierPeer, CarrierReport, Carry,
};
use rackferry_model::{Crossing, HostName, RackName, VmName};

use super::protection::REASON_LIMIT;
use super::{Invalid, migration, name, readable, word};
use crate::v1;

fn texts(addresses: &[IpAddr]) -> Vec<String> {
    addresses.iter().map(ToString::to_string).collect()
}

fn addresses(texts: &[String]) -> Result<Vec<IpAddr>, Invalid> {
    texts
        .iter()
        .take(CARRIER_ADDRESSES)
        .map(|text| text.parse().map_err(|_| Invalid("addresses")))
        .collect()
}

fn line(text: &str) -> String {
    readable(text.replace('\n', " "), REASON_LIMIT)
}

impl From<&CarrierPeer> for v1::CarrierPeer {
    fn from(peer: &CarrierPeer) -> Self {
        Self {
            member: Some((&peer.member).into()),
            rack: peer.rack.to_string(),
            addresses: texts(&peer.addresses),
        }
    }
}

impl TryFrom<v1::CarrierPeer> for CarrierPeer {
    type Error = Invalid;

    fn try_from(peer: v1::CarrierPeer) -> Result<Self, Invalid> {
        let member = peer.member.ok_or(Invalid("member"))?.into();
        Ok(Self { member, rack: RackName::new(peer.rack), addresses: addresses(&peer.addresses)? })
    }
}

impl From<Carry> for v1::Carry {
    fn from(Carry { session, migration, crossing, options, rate, is_alone }: Carry) -> Self {
        Self {
            session,
            migration_id: migration.to_string(),
            options: Some(options.into()),
            bytes_per_second: rate,
            crossing: crossing.0,
            is_alone,
        }
    }
}

impl TryFrom<v1::Carry> for Carry {
    type Error = Invalid;

    fn try_from(order: v1::Carry) -> Result<Self, Invalid> {
        Ok(Self {
            session: order.session,
            migration: migration(&order.migration_id)?,
            options: order.options.unwrap_or_default().try_into()?,
            crossing: Crossing(order.crossing),
            rate: order.bytes_per_second,
            is_alone: order.is_alone,
        })
    }
}

impl From<CarrierReport> for v1::CarrierReport {
    fn from(report: CarrierReport) -> Self {
        let vm = |vm: CarriedVm| v1::CarriedVm {
            session: vm.session,
            name: vm.name.to_string(),
            uuid: vm.uuid,
            target_host: vm.target.to_string(),
            memory_bytes: vm.memory_bytes,
            progress: Some(v1::MigrationProgress {
                migration_id: vm.migration.map(|id| id.to_string()).unwrap_or_default(),
                ..vm.progress.into()
            }),
            outcome: vm.outcome.map(v1::Outcome::from).unwrap_or_default().into(),
            reason: vm.reason,
            is_encrypted: vm.is_encrypted,
            is_unparsed: vm.is_unparsed,
        };
        Self {
            addresses: texts(&report.addresses),
            omitted_addresses: report.omitted_addresses,
            trouble: report.trouble,
            in_clear: report.in_clear,
            vms: report.vms.into_iter().map(vm).collect(),
            disk_bytes: report.disk_bytes.into_iter().collect(),
        }
    }
}

impl TryFrom<v1::CarrierReport> for CarrierReport {
    type Error = Invalid;

    fn try_from(report: v1::CarrierReport) -> Result<Self, Invalid> {
        let vm = |vm: v1::CarriedVm| {
            let progress = vm.progress.unwrap_or_default();
            Ok(CarriedVm {
                session: vm.session,
                migration: progress.migration_id.parse().ok(),
                name: VmName::new(name(vm.name, "name")?),
                uuid: line(&vm.uuid),
                target: HostName::new(name(vm.target_host, "target_host")?),
                // Sums over all migrations must still be numbers.
                memory_bytes: vm.memory_bytes.min(1 << 46),
                progress: progress.into(),
                outcome: word(vm.outcome),
                reason: line(&vm.reason),
                is_encrypted: vm.is_encrypted,
                is_unparsed: vm.is_unparsed,
            })
        };
        let vms = report.vms.into_iter().take(CARRIED_VMS).map(vm).collect::<Result<_, _>>()?;
        let disks = report.disk_bytes.into_iter().take(CARRIER_DISKS);
        Ok(Self {
            addresses: addresses(&report.addresses)?,
            omitted_addresses: report.omitted_addresses,
            trouble: line(&report.trouble),
            in_clear: line(&report.in_clear),
            vms,
            disk_bytes: disks.map(|(uuid, bytes)| (line(&uuid), bytes.min(1 << 46))).collect(),
        })
    }
}
