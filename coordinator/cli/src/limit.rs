//! Bandwidth limits as people write them: `LINK=RATE|PERCENT|off`.

use std::str::FromStr;

use rackferry_client::{Client, Error, view::Link};
use rackferry_proto::v1::{self, link_limit::Limit};
use rackferry_text::unit;

const ALL: &str = "all";

/// What moves may put on a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkLimit {
    link: String,
    limit: Option<Limit>,
}

/// The text is no limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a limit such as core0=200Mbit, core0=40% or core0=off")]
pub struct NotALimit;

impl FromStr for LinkLimit {
    type Err = NotALimit;

    fn from_str(text: &str) -> Result<Self, NotALimit> {
        let (link, limit) = text.split_once('=').ok_or(NotALimit)?;
        let link = link.trim();
        let limit = limit.trim();
        if link.is_empty() {
            return Err(NotALimit);
        }
        let limit = match limit {
            "off" => None,
            limit => Some(match unit::percent(limit) {
                Ok(percent) => Limit::Percent(percent.into()),
                Err(_) => Limit::BytesPerSecond(unit::link_rate(limit).map_err(|_| NotALimit)?),
            }),
        };
        Ok(Self { link: link.to_owned(), limit })
    }
}

pub async fn set(client: &Client, limits: Vec<LinkLimit>) -> Result<Vec<Link>, Error> {
    client.set_limits(of_each_link(client, limits).await?).await
}

/// The limits as the coordinator takes them.
pub async fn of_each_link(
    client: &Client,
    limits: Vec<LinkLimit>,
) -> Result<Vec<v1::LinkLimit>, Error> {
    let mut limits = limits.into_iter().map(Into::into).collect();
    expand_all(client, &mut limits).await?;
    Ok(limits)
}

/// `all` stands for every link that is not named, unless one has that name.
pub async fn expand_all(client: &Client, limits: &mut Vec<v1::LinkLimit>) -> Result<(), Error> {
    if let Some(at) = limits.iter().position(|it| it.link == ALL) {
        let mut links = client.links().await?;
        links.retain(|link| link.in_inventory);
        if !links.is_empty() && links.iter().all(|link| link.name != ALL) {
            let limit = limits.remove(at).limit;
            links.retain(|link| limits.iter().all(|named| named.link != link.name));
            limits.extend(links.into_iter().map(|link| v1::LinkLimit { link: link.name, limit }));
        }
    }
    Ok(())
}

impl From<LinkLimit> for v1::LinkLimit {
    fn from(LinkLimit { link, limit }: LinkLimit) -> Self {
        Self { link, limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_read() {
        let read = |text: &str| text.parse().map(|limit: LinkLimit| limit.limit);
        assert_eq!(read("core0=200Mbit"), Ok(Some(Limit::BytesPerSecond(25_000_000))));
        assert_eq!(read(" core0 = 0.2 Gbps"), Ok(Some(Limit::BytesPerSecond(25_000_000))));
        assert_eq!(read("core0=40%"), Ok(Some(Limit::Percent(40))));
        assert_eq!(read("core0=off"), Ok(None));
        for bad in ["core0", "=off", "core0=", "core0=0Mbit", "core0=101%", "core0=200"] {
            assert_eq!(read(bad), Err(NotALimit), "{bad}");
        }
    }
}
