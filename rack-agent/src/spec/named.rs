//! Files in a spec's `extra_args` that must exist when QEMU starts: images, ISO images, ROMs,
//! tables. QEMU opens them itself, as its own user.

use std::path::PathBuf;

use super::VmSpec;
use super::arguments::{Argument, given};

/// Options whose whole argument is the name of a file.
const WHOLE: [&str; 11] =
    ["cdrom", "dtb", "fda", "fdb", "hda", "hdb", "hdc", "hdd", "mtdblock", "option-rom", "sd"];
/// Keys whose value is the name of a file that is read. A `path` may be made by QEMU.
const KEYS: [&str; 3] = ["file", "filename", "romfile"];
/// Options of [`WHOLE`] that give the guest a hard disk.
const DISKS: [&str; 4] = ["hda", "hdb", "hdc", "hdd"];
/// QEMU's drivers that get their blocks from a server.
const PROTOCOLS: [&str; 12] = [
    "ftp", "ftps", "gluster", "http", "https", "iscsi", "iser", "nbd", "nfs", "rbd", "sheepdog",
    "ssh",
];

impl VmSpec {
    /// The protocols of the disks among the further arguments that QEMU reaches by the network. The
    /// rest of their names may hold passwords.
    pub(crate) fn further_protocols(&self) -> Vec<String> {
        let mut names = Vec::new();
        for option in given(self.extra_args()).unwrap_or_default() {
            let text = option.value.unwrap_or_default();
            if WHOLE.contains(&option.name) || option.name == "pflash" {
                names.push(("file".to_owned(), text.to_owned()));
            } else if matches!(option.name, "drive" | "blockdev") {
                names
                    .extend(Argument::parse(option.name, text).into_iter().flat_map(|it| it.pairs));
            }
        }
        let protocol = |(key, value): (String, String)| {
            let word = match key.as_str() {
                "driver" => &value,
                "file" | "filename" => value.split_once(':')?.0,
                _ => return None,
            };
            PROTOCOLS.contains(&word.split('+').next()?).then(|| word.to_owned())
        };
        names.into_iter().filter_map(protocol).collect()
    }

    /// Disks among the further arguments, by absolute path, that the guest writes to. Flash is sent
    /// with its memory.
    pub(crate) fn further_disks(&self) -> Vec<PathBuf> {
        self.further_images(true)
    }

    /// Those that it only reads, such as CD-ROMs.
    pub(crate) fn further_media(&self) -> Vec<PathBuf> {
        self.further_images(false)
    }

    fn further_images(&self, written: bool) -> Vec<PathBuf> {
        let is_flash = |(key, value): &(String, String)| key == "if" && value == "pflash";
        let is_unwritten = |(key, value): &(String, String)| match key.as_str() {
            "readonly" | "read-only" => !matches!(value.as_str(), "off" | "no" | "false"),
            "media" => value == "cdrom",
            _ => false,
        };
        let mut found = Vec::new();
        for option in given(self.extra_args()).unwrap_or_default() {
            let text = option.value.unwrap_or_default();
            if written && DISKS.contains(&option.name) || !written && option.name == "cdrom" {
                found.push(PathBuf::from(text));
            } else if matches!(option.name, "drive" | "blockdev")
                && let Some(Argument { pairs, .. }) = Argument::parse(option.name, text)
                && !pairs.iter().any(is_flash)
                && pairs.iter().any(is_unwritten) != written
            {
                let files = pairs.into_iter().filter(|(key, _)| KEYS.contains(&key.as_str()));
                found.extend(files.map(|(_, file)| PathBuf::from(file)));
            }
        }
        found.retain(|path| path.is_absolute());
        found
    }

    /// Files among the further arguments, by absolute path, that QEMU opens itself. Firmware is
    /// opened for it.
    pub(super) fn named_files(&self) -> Vec<PathBuf> {
        let firmware = self.firmware();
        let mut found = Vec::new();
        // What cannot be read no policy allows.
        for option in given(self.extra_args()).unwrap_or_default() {
            let text = option.value.unwrap_or_default();
            if WHOLE.contains(&option.name) {
                found.push(PathBuf::from(text));
                continue;
            }
            let dumps = option.name == "object" && text.contains("filter-dump");
            if dumps || option.name == "trace" {
                // QEMU makes these files.
                continue;
            }
            let pairs = Argument::parse(option.name, text).map_or_else(Vec::new, |all| all.pairs);
            let files = pairs.into_iter().filter(|(key, _)| KEYS.contains(&key.as_str()));
            found.extend(files.map(|(_, file)| PathBuf::from(file)));
        }
        found.retain(|path| path.is_absolute() && firmware.iter().all(|one| one.path != *path));
        found
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn files_that_must_be_there_are_found_among_further_arguments() {
        let text = "name = 'a'\nmemory = '64MiB'\nextra_args = ['-no-reboot', '-cdrom', '/iso/a.iso', \
            '-drive', 'file=/iso/b,,c.iso,media=cdrom', '-blockdev', '{\"driver\": \"file\", \"filename\": \"/x.img\"}', \
            '-device', 'e1000,romfile=/roms/e.rom', '-bios', '/fw/bios.bin', '-chardev', 'file,id=c,path=/made/by/qemu', \
            '-object', 'filter-dump,id=d,netdev=net0,file=/tmp/d.pcap', \
            '-trace', 'events=/tmp/events,file=/tmp/trace', '-drive', 'if=pflash,file=/fw/code.fd', '-drive', 'file=nbd://host/disk', '-smbios', 'file=relative']";
        let spec = VmSpec::parse(text).unwrap();
        let expected = ["/iso/a.iso", "/iso/b,c.iso", "/x.img", "/roms/e.rom"];
        assert_eq!(spec.named_files(), expected.map(Path::new));
        assert_eq!(spec.needs().named, spec.named_files());
        assert_eq!(spec.further_disks(), [Path::new("/x.img")]);
        assert_eq!(spec.further_media(), ["/iso/a.iso", "/iso/b,c.iso"].map(Path::new));
    }
}
