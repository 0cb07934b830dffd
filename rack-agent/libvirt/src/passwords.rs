//! Keeps the passwords of displays out of XML that is stored beyond its host.
//!
//! The XML is as libvirt writes it: attributes have single quotes, and text has no `<`, `>` or `'`.

/// The password has expired, so a host that defines the XML as it is admits nobody.
const WITHHELD: &str = " passwd='withheld' passwdValidTo='2000-01-01T00:00:00'";

/// The XML without the passwords of its displays. They stay locked.
#[must_use]
pub fn withhold(xml: &str) -> String {
    let of_tag = |tag: &str| match tag.starts_with("graphics ") {
        true => replace(&replace(tag, "passwdValidTo", ""), "passwd", WITHHELD),
        false => tag.to_owned(),
    };
    xml.split('<').map(of_tag).collect::<Vec<_>>().join("<")
}

/// Gives the displays a new password; none if no password was withheld.
#[must_use]
pub fn renew(xml: &str, password: &str) -> Option<String> {
    xml.contains(WITHHELD).then(|| xml.replace(WITHHELD, &format!(" passwd='{password}'")))
}

/// Whether a disk on the network has cookies, which are secrets that nothing can replace.
#[must_use]
pub fn has_cookies(xml: &str) -> bool {
    xml.contains("<cookies>")
}

fn replace(tag: &str, attribute: &str, by: &str) -> String {
    let Some((before, value)) = tag.split_once(&format!(" {attribute}='")) else {
        return tag.to_owned();
    };
    format!("{before}{by}{}", value.split_once('\'').map_or("", |(_, after)| after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_display_stays_locked_without_its_password() {
        let xml = |vnc: &str, spice: &str| {
            format!(
                "<domain><metadata><a passwd='theirs'/></metadata><graphics type='vnc'{vnc}/>
                 <graphics type='spice'{spice} connected='keep'><listen type='none'/></graphics>
                 <graphics type='sdl'/></domain>"
            )
        };
        let secret =
            xml(" passwd='a&apos;\nb'", " passwd='c d' passwdValidTo='2099-01-01T00:00:00'");
        assert_eq!(withhold(&secret), xml(WITHHELD, WITHHELD));
        assert_eq!(renew(&withhold(&secret), "x"), Some(xml(" passwd='x'", " passwd='x'")));
        assert_eq!((withhold(&xml("", "")), renew(&xml("", ""), "x")), (xml("", ""), None));
    }
}
