//! The commands under headings in `--help`; clap has headings only for options.

use clap::Command;

const GROUPS: [(&str, &str); 5] = [
    ("Move VMs", "assess check prepare unprepare plan apply evacuate restore migrate rebalance"),
    ("Steer migrations", "status pause resume cancel force-switchover limit migration batch"),
    ("Survive the death of a host", "protect unprotect protection failover recover"),
    ("Look after the site", "dashboard doctor events report vm host rack cordon uncordon trace"),
    ("Set up", "setup inventory cluster init issue token certificate completions man"),
];

pub fn grouped(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let width = program.get_subcommands().map(|it| it.get_name().len()).max().unwrap_or(0);
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        text += &format!("\n{header}{heading}:{header:#}");
        for command in names.split(' ').filter_map(|name| program.find_subcommand(name)) {
            text += &format!("\n  {literal}{:width$}{literal:#}  ", command.get_name());
            text.extend(command.get_about().map(ToString::to_string));
            text.extend(command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")));
        }
        text += "\n";
    }
    text += "\nFor the options of a command: rackferry help COMMAND\n";
    text += &format!("\n{header}Options:{header:#}\n{{options}}");
    program.help_template(text)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use crate::args::Args;

    #[test]
    fn every_command_stands_once_in_a_short_list() {
        let help = Args::read(["rackferry", "--help"]).unwrap_err().to_string();
        for command in Args::command().get_subcommands() {
            assert_eq!(help.matches(&format!("\n  {command} ")).count(), 1, "{command}");
        }
        assert!(help.split("\n\n").all(|list| list.lines().count() <= 15), "{help}");
        assert!(help.contains("drain") && help.contains("--coordinator"), "{help}");
    }
}
