//! Command `doctor`: the site's problems.

use std::time::{Duration, Instant};

use rackferry_model::view::Problem;
use rackferry_text::print;

use super::Context;
use crate::{
    args::Doctor,
    exit::{self, Code, Failure},
    render,
};

/// How long leftovers may take to go: an agent reports every 2 s.
const GONE_WITHIN: Duration = Duration::from_secs(5);
/// How often they are looked for.
const LOOK: Duration = Duration::from_millis(300);

pub async fn run(context: &Context, args: Doctor) -> Result<Code, Failure> {
    let repaired = if args.repair { context.client.repair().await? } else { Vec::new() };
    let (mut problems, advice) = context.client.problems_and_advice().await?;
    let begin = Instant::now();
    while repaired.iter().any(|one| is_among(one, &problems)) && begin.elapsed() < GONE_WITHIN {
        tokio::time::sleep(LOOK).await;
        problems = context.client.problems().await?;
    }
    context.print(
        || render::doctor::problems(&problems, &repaired),
        || render::json::problems(&problems, &repaired),
    );
    advice.iter().for_each(|one| print::note(format_args!("note: {one}")));
    Ok(exit::of_problems(&problems))
}

fn is_among(one: &Problem, problems: &[Problem]) -> bool {
    let is_same =
        |other: &Problem| (one.code, &one.host, &one.vm) == (other.code, &other.host, &other.vm);
    problems.iter().any(is_same)
}
