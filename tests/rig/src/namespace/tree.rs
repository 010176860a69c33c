//! The generated namespace, as functions of a file's number.
//!
//! It is `/generated/project-P/set-D/NAME`. Four writers at a time fill a directory each, so their files alternate at
//! random in the order of creation. Names, sizes, times and checksums are as hard to compress as real ones.

use xxhash_rust::xxh3::xxh3_64;

pub const TOP: &str = "generated";
pub const DIRECTORY_FILES: u64 = 250;
pub const PROJECT_DIRECTORIES: u64 = 400;
pub const WRITERS: u64 = 4;

/// The number of files is a multiple of this.
pub const BATCH_FILES: u64 = WRITERS * DIRECTORY_FILES;

#[derive(Clone, Copy)]
pub enum Property {
    Order,
    Style,
    Name,
    MoreName,
    Size,
    Owner,
    Created,
    Written,
    Mtime,
    Crc,
}

/// The random bits for a property of a file or directory.
pub fn random(property: Property, number: u64) -> u64 {
    xxh3_64(&((number << 8) | property as u64).to_le_bytes())
}

/// The directory of a file, and its position among that directory's files.
pub fn place(file: u64) -> (u64, u64) {
    let turn = file / WRITERS;
    let writer = (file ^ random(Property::Order, turn)) % WRITERS;
    (
        file / BATCH_FILES * WRITERS + writer,
        turn % DIRECTORY_FILES,
    )
}

/// The inverse of [`place`].
pub fn files_in(directory: u64) -> impl Iterator<Item = u64> {
    let first = directory / WRITERS * DIRECTORY_FILES;
    (first..first + DIRECTORY_FILES)
        .map(move |turn| turn * WRITERS + (directory ^ random(Property::Order, turn)) % WRITERS)
}

/// From 1 KiB to 64 MiB, with equally many files in each power of two.
pub fn size(file: u64) -> u64 {
    let bits = random(Property::Size, file);
    let least = 1_024 << (bits % 16);
    least + (bits >> 8) % least
}

/// A name in one of six styles, which the directory decides. The mean length is 32.
pub fn name(file: u64) -> String {
    let (directory, position) = place(file);
    let (style, bits) = (
        random(Property::Style, directory),
        random(Property::Name, file),
    );
    match style % 6 {
        0 => format!(
            "part-{position:05}-{style:016x}-{:016x}-c000.snappy.parquet",
            style.reverse_bits()
        ),
        1 => format!("IMG_{:04}.JPG", style % 9_000 + position),
        2 => format!("{bits:016x}{:016x}", random(Property::MoreName, file)),
        3 => format!(
            "events-node{:03}.{}.log.gz",
            bits % 500,
            1_700_000_000 + style % 50_000_000 + position * 60
        ),
        4 => format!(
            "n{:08}_{}.jpeg",
            style % 100_000_000,
            position * 400 + bits % 400
        ),
        _ => {
            let extension = ["csv", "json", "py", "pdf"][(bits >> 62) as usize];
            format!("{}_{}{position}.{extension}", word(bits), word(bits >> 30))
        }
    }
}

/// One of 4,096 pronounceable words.
fn word(number: u64) -> String {
    let mut word = String::new();
    for byte in &random(Property::Name, number % 4_096).to_le_bytes()[..2 + (number % 4) as usize] {
        word.push(b"bcdfghklmnprstvw"[usize::from(byte % 16)].into());
        word.push(b"aeiou"[usize::from(byte % 5)].into());
    }
    word
}

pub fn project_name(project: u64) -> String {
    format!("project-{project}")
}

pub fn directory_name(directory: u64) -> String {
    format!("set-{directory}")
}

pub fn path(file: u64) -> String {
    let (directory, _) = place(file);
    let project = project_name(directory / PROJECT_DIRECTORIES);
    format!(
        "/{TOP}/{project}/{}/{}",
        directory_name(directory),
        name(file)
    )
}
