//! Command `report`.

use rackferry_client::ending;
use rackferry_text::{file::save, print};

use super::Context;
use crate::{
    args::Report,
    exit::{Code, Failure},
    render,
};

pub async fn run(context: &Context, args: Report) -> Result<Code, Failure> {
    let none = || Failure::Usage("there is no evacuation to report on".to_owned());
    let id = match args.evacuation {
        Some(id) => id,
        None => context.client.evacuations().await?.pop().ok_or_else(none)?.id,
    };
    let evacuation = context.client.evacuation(&id).await?;
    let now = context.client.now_unix_ms();
    let html = args
        .html
        .map(|path| (path, render::report::html(&evacuation, now), rackferry_charts::BEGINNING));
    let csv = args
        .csv
        .map(|path| (path, render::report::csv(&evacuation), render::report::CSV_BEGINNING));
    for (path, text, kind) in html.into_iter().chain(csv) {
        save(&path, &text, kind, args.force)
            .map_err(|source| Failure::Write { path: path.clone(), source })?;
        print::note(format_args!("Saved {}.", path.display()));
    }
    let code = ending::of_evacuation(&evacuation);
    context.print(
        || render::report::text(&evacuation, now),
        || render::json::evacuation(&evacuation, &[], code),
    );
    Ok(code)
}
