//! `cargo xtask bench busy`.

use anyhow::Result;
use clap::Args;
use rackferry_tests::bench::real::busy::{self, Options};

use crate::bench::{Common, show};
use crate::{setup, test};

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    common: Common,
}

pub fn run(Arguments { options, common }: &Arguments) -> Result<()> {
    if !common.as_is {
        let numbers = options.beside.iter().map(|guest| guest.number);
        setup::for_first_real_guests(numbers.fold(options.guest.number, u8::max).into())?;
        test::build_daemons()?;
    }
    let all = busy::run(options)?;
    show(common, &all)?;
    if !common.json {
        print!("{}", busy::comparison(&all));
    }
    Ok(())
}
