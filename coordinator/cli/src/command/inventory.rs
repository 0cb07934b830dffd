//! `inventory` and `limit`: racks, links and their limits.

use std::path::Path;

use rackferry_client::{
    Error, rpc,
    v1::{GetInventoryRequest, ImportInventoryRequest},
    view::Summary,
};
use rackferry_inventory::{Mistakes, SIZE_LIMIT, read};
use rackferry_text::file;

use super::Context;
use crate::{
    args::{Inventory, Limit, Output},
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Inventory) -> Result<Code, Failure> {
    match args {
        Inventory::Import { file } => import(context, &file).await,
        Inventory::Show => show(context).await,
        Inventory::Check { file } => check(&file, context.output),
    }
}

/// Looks for mistakes in a file.
pub fn check(path: &Path, output: Output) -> Result<Code, Failure> {
    let (name, _, summary) = load(path)?;
    let table = || render::site::checked(&name, &summary);
    super::print(output, table, || render::json::checked(&summary));
    Ok(Code::Done)
}

async fn import(context: &Context, path: &Path) -> Result<Code, Failure> {
    // What is wrong with it need not travel.
    let (name, text, _) = load(path)?;
    let request = ImportInventoryRequest { name, text };
    let answer = rpc!(context.client, inventory.import_inventory, request).await?;
    if answer.warning_count > 0 {
        warn_of_import(context, answer.warning_count as usize).await;
    }
    let summary = answer.summary.ok_or(Error::Answer("summary"))?.into();
    context.print(
        || render::site::imported(answer.changed, &summary),
        || render::json::imported(answer.changed, &summary),
    );
    Ok(Code::Done)
}

/// The import is done, so a failure here is only a warning too.
async fn warn_of_import(context: &Context, count: usize) {
    let request = GetInventoryRequest {};
    let why = match rpc!(context.client, inventory.get_inventory, request).await {
        Ok(it) if it.import_warnings.len() == count => return super::warn(it.import_warnings),
        Ok(_) => "another import or a new leader has come in between".to_owned(),
        Err(error) => error.to_string(),
    };
    super::warn([format!(
        "the warnings of this import cannot be shown: {why}; see rackferry events and rackferry doctor"
    )]);
}

async fn show(context: &Context) -> Result<Code, Failure> {
    let inventory = context.client.inventory().await?;
    context.print(|| render::site::inventory(&inventory), || render::json::done(&inventory));
    Ok(Code::Done)
}

/// A file without mistakes: its name, its text, and how much is in it.
fn load(path: &Path) -> Result<(String, String, Summary), Failure> {
    let text = file::read(path, SIZE_LIMIT as u64)
        .map_err(|source| Failure::File { path: path.to_owned(), source })?;
    let name = path.display().to_string();
    let inventory =
        read(&name, &text).map_err(|mistakes| Failure::Inventory(Box::new(mistakes)))?;
    let summary = inventory.summary();
    if !inventory.warnings.is_empty() {
        let warnings = Mistakes::new(&name, inventory.warnings);
        rackferry_text::print::note(format!("warning: {warnings}"));
    }
    Ok((name, text, summary))
}

pub async fn limit(context: &Context, args: Limit) -> Result<Code, Failure> {
    let links = match args {
        Limit::Set { limits } => crate::limit::set(&context.client, limits).await?,
        Limit::Show => context.client.links().await?,
    };
    context.print(|| render::site::links(&links), || render::json::links(&links));
    Ok(Code::Done)
}
