//! All that the agent reads about processes in `/proc`. The code lies in the migrator, which reads
//! the same processes and cannot import the agent.

pub use rackferry_migrator::process::*;
