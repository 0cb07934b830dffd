//! Nova's lists, in pages of bounded size.

use std::collections::BTreeSet;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use rackferry_model::manager::ManagerError::Unknown;
use serde::de::DeserializeOwned;

use super::{Nova, accepted, part, session::BodyBytes};
use crate::Result;

/// A server has 2 kB, and up to 64 kB each of user data and metadata.
pub(super) const PAGE: usize = 50;
/// So many records at the end of a page may vanish before the next is read.
const MARKERS: usize = 4;

pub(super) struct List {
    /// Filters follow it.
    path: &'static str,
    key: &'static str,
    marker: &'static str,
}

/// Those that can be restored still have their disks on their hosts.
pub(super) const SERVERS: List =
    List { path: "/servers/detail?all_tenants=1&soft_deleted=1&", key: "servers", marker: "id" };
pub(super) const MOVES: List = List { path: "/os-migrations?", key: "migrations", marker: "uuid" };

pub(super) struct Pages<T> {
    pub items: Vec<T>,
    pub bytes: usize,
    pub is_whole: bool,
}

pub(super) fn escaped(value: &str) -> PercentEncode<'_> {
    const SPECIAL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(value, SPECIAL)
}

impl Nova {
    pub(super) fn servers_of<T: DeserializeOwned>(&self, host: &str) -> Result<Pages<T>> {
        self.pages(&SERVERS, &format!("host={}", escaped(host)), usize::MAX)
    }

    /// Asks for no further page once it has `enough` records. Nova's links may name an address
    /// behind a proxy, so pages are asked for by marker.
    pub(super) fn pages<T: DeserializeOwned>(
        &self,
        List { path, key, marker }: &List,
        filter: &str,
        enough: usize,
    ) -> Result<Pages<T>> {
        let mut all = Pages { items: Vec::new(), bytes: 0, is_whole: false };
        let (mut markers, mut used) = (Vec::<String>::new(), BTreeSet::new());
        loop {
            let after = markers.pop().unwrap_or_default();
            let path = format!("{path}{filter}&limit={PAGE}{after}");
            let answer = self.exchange("GET", &path, None)?;
            if answer.status() == 400 && !markers.is_empty() {
                continue;
            }
            if !used.insert(after) {
                return Err(Unknown(format!("Nova repeats a page of its {key}")));
            }
            all.bytes += answer.extensions().get::<BodyBytes>().map_or(0, |it| it.0);
            let mut page = accepted("GET", &path, answer)?;
            let ids =
                page[key].as_array().into_iter().flatten().filter_map(|it| it[marker].as_str());
            markers = ids.map(|id| format!("&marker={}", escaped(id))).collect();
            markers.drain(..markers.len().saturating_sub(MARKERS));
            all.items.extend(part::<Vec<T>>(&mut page, key)?);
            all.is_whole = markers.is_empty() || !page[format!("{key}_links")][0].is_object();
            if all.is_whole || all.items.len() >= enough {
                return Ok(all);
            }
        }
    }
}
