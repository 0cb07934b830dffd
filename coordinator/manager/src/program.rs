//! A site's own program as the driver: the call is its argument, request and answer are JSON.

use std::io::{self, Read, Seek};
use std::path::PathBuf;

use rackferry_hook::Call;
use rackferry_model::HostName;
use rackferry_model::manager::ManagerError::{Refused, Unknown, Unmovable};
use rackferry_model::manager::{ListScope, Listing, VmStatus};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use crate::{ANSWER_BYTES, Manager, Result};

#[derive(Debug)]
pub struct Program {
    pub path: PathBuf,
    /// Waits for the program.
    pub runtime: Handle,
}

#[derive(Deserialize)]
struct Verdict {
    refused: Option<String>,
    #[serde(default)]
    lasting: bool,
}

impl Program {
    fn ask<T: DeserializeOwned>(&self, call: &str, request: &Value) -> Result<T> {
        let mut file = self.runtime.block_on(async {
            let (running, file) = Call::ask(&self.path, &[call], format!("{request}\n").as_bytes())
                .map_err(Refused)?;
            running
                .end_or_kill()
                .await
                .and_then(|ended| ended.said())
                .map_err(Unknown)
                .map(|_| file)
        })?;
        let mut read = || -> io::Result<Result<T>> {
            if file.metadata()?.len() > ANSWER_BYTES {
                return Err(io::Error::other(format!("it has more than {ANSWER_BYTES} bytes")));
            }
            let mut bytes = Vec::new();
            file.rewind()?;
            file.read_to_end(&mut bytes)?;
            let text = rackferry_text::file::decode(bytes).map_err(io::Error::other)?;
            let Verdict { refused, lasting } = serde_json::from_str(&text)?;
            Ok(match refused {
                Some(why) if lasting => Err(Unmovable(why)),
                Some(why) => Err(Refused(why)),
                None => Ok(serde_json::from_str(&text)?),
            })
        };
        read().map_err(|error| {
            Unknown(format!(
                "the JSON that `{} {call}` prints is invalid: {error}",
                self.path.display()
            ))
        })?
    }

    fn order(&self, call: &str, request: &Value) -> Result<()> {
        self.ask::<Verdict>(call, request).map(drop)
    }
}

impl Manager for Program {
    fn list(&self, _: &ListScope) -> Result<Listing> {
        self.ask("list", &json!({}))
    }

    fn disable(&self, host: &HostName, disabled: bool) -> Result<()> {
        self.order("disable", &json!({ "host": host, "disabled": disabled }))
    }

    fn start(&self, uuid: &str, source: &HostName, target: &HostName) -> Result<()> {
        self.order("start", &json!({ "uuid": uuid, "source": source, "target": target }))
    }

    fn status(&self, uuid: &str) -> Result<VmStatus> {
        self.ask("status", &json!({ "uuid": uuid }))
    }

    fn cancel(&self, uuid: &str, migration: &str) -> Result<()> {
        self.order("cancel", &json!({ "uuid": uuid, "migration": migration }))
    }
}
