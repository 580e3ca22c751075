//! Human-readable formatting of sizes, times and modes.

pub(crate) use weft_client::health::units::{bytes, millis};
use weft_client::{Kind, Timestamp};

/// `2026-11-22 20:13:07Z`. Always UTC, because readers and writers may be in different time zones.
pub(crate) fn time(time: Timestamp) -> String {
    let (year, month, day) = time.date();
    let of_day = time.secs.rem_euclid(86_400);
    let hours = of_day / 3600;
    let minutes = of_day / 60 % 60;
    let seconds = of_day % 60;
    format!("{year:04}-{month:02}-{day:02} {hours:02}:{minutes:02}:{seconds:02}Z")
}

/// `drwxr-xr-x`, as `ls -l` shows it.
pub(crate) fn mode(kind: Kind, mode: u16) -> String {
    let mut out = String::with_capacity(10);
    out.push(match kind {
        Kind::File => '-',
        Kind::Directory => 'd',
        Kind::Symlink => 'l',
        Kind::Fifo => 'p',
        Kind::Socket => 's',
        Kind::CharDevice => 'c',
        Kind::BlockDevice => 'b',
    });

    for (shift, special, set, bare) in [(6, 0o4000, 's', 'S'), (3, 0o2000, 's', 'S'), (0, 0o1000, 't', 'T')] {
        let bits = mode >> shift;
        out.push(if bits & 4 != 0 { 'r' } else { '-' });
        out.push(if bits & 2 != 0 { 'w' } else { '-' });
        out.push(match (mode & special != 0, bits & 1 != 0) {
            (true, true) => set,
            (true, false) => bare,
            (false, true) => 'x',
            (false, false) => '-',
        });
    }
    out
}

/// The name of a file type, in listings and JSON.
pub(crate) fn kind(kind: Kind) -> &'static str {
    match kind {
        Kind::File => "file",
        Kind::Directory => "directory",
        Kind::Symlink => "symlink",
        Kind::Fifo => "fifo",
        Kind::Socket => "socket",
        Kind::CharDevice => "char device",
        Kind::BlockDevice => "block device",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_times() {
        let at = |secs| time(Timestamp { secs, nanos: 5 });
        assert_eq!(at(0), "1970-01-01 00:00:00Z");
        assert_eq!(at(-1), "1969-12-31 23:59:59Z");
        assert_eq!(at(951_782_399), "2000-02-28 23:59:59Z");
        assert_eq!(at(951_782_400), "2000-02-29 00:00:00Z");
        assert_eq!(at(1_795_378_387), "2026-11-22 20:13:07Z");
        // No timestamp may cause a panic.
        at(i64::MAX);
        at(i64::MIN);
    }

    #[test]
    fn formats_modes() {
        assert_eq!(mode(Kind::Directory, 0o755), "drwxr-xr-x");
        assert_eq!(mode(Kind::File, 0o4755), "-rwsr-xr-x");
        assert_eq!(mode(Kind::File, 0o2644), "-rw-r-Sr--");
        assert_eq!(mode(Kind::Directory, 0o1777), "drwxrwxrwt");
        assert_eq!(mode(Kind::Symlink, 0), "l---------");
    }
}
