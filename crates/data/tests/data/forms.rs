//! Tests that a file as people save it gives the batch of a clean one, or an error with the cause.

use downpour_data::profile::{Profile, Scan};
use downpour_data::{Dataset as _, Unlabeled, open, open_all_columns};
use downpour_features::{Encoded, Encoder, FileSpec, Part, Result, Salt};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use crate::{TestDir, all, batches, message, options, schema, text};

const NAMES: [&str; 5] = ["user", "city", "price", "seen", "click"];
const SCHEMA: &str = "dim = 1\n[[key]]\ncolumns = ['user', 'city']\n[[number]]\ncolumn = 'price'\n\
                      [[number]]\ncolumn = 'seen'\nmean = 1767225600\n[[label]]\ncolumn = 'click'\n";
const CITIES: [&str; 5] = ["Malmö", "Zürich", "New York", "a, b; c|d", "say \"hi\""];
const MONTHS: [&str; 4] = ["Jan", "February", "MAR", "apr"];

#[derive(Clone, Debug)]
struct Event {
    user: u8,
    city: &'static str,
    cents: u32,
    /// The month, the day, the hour and the minute, in 2026.
    seen: (usize, u32, u32, u32),
    click: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Dates {
    Iso,
    DayFirst,
    MonthFirst,
    YearFirst,
    Named,
}

#[derive(Clone, Debug)]
struct Form {
    delimiter: &'static str,
    space: &'static str,
    line_end: &'static str,
    name: &'static str,
    title: &'static str,
    encoding: &'static str,
    dates: Dates,
    declares: bool,
    in_capitals: bool,
    has_empty_rows: bool,
    has_decimal_commas: bool,
    quotes_all: bool,
}

const CLEAN: Form = Form {
    delimiter: ",",
    space: "",
    line_end: "\n",
    name: "log.csv",
    title: "",
    encoding: "utf-8",
    dates: Dates::Iso,
    declares: false,
    in_capitals: false,
    has_empty_rows: false,
    has_decimal_commas: false,
    quotes_all: false,
};

impl Form {
    fn line(&self, fields: [String; 5]) -> String {
        let quoted = |field: String| match field.contains([',', ';', '|', '"'])
            && field.contains(' ')
            || self.quotes_all
        {
            true => format!("\"{}\"", field.replace('"', "\"\"")),
            false => field,
        };
        fields.map(quoted).join(&format!("{}{}", self.delimiter, self.space))
    }

    fn row(&self, event: &Event) -> String {
        let (month, day, hour, minute) = event.seen;
        let half =
            format!("{}:{minute:02} {}", (hour + 11) % 12 + 1, ["AM", "pm"][hour as usize / 12]);
        let seen = match self.dates {
            Dates::Iso => format!("2026-{month:02}-{day:02}T{hour:02}:{minute:02}:00Z"),
            Dates::DayFirst => format!("{day:02}/{month:02}/2026 {hour}:{minute:02}"),
            Dates::MonthFirst => format!("{month}/{day}/2026 {half}"),
            Dates::YearFirst => format!("2026/{month:02}/{day:02} {hour:02}:{minute:02}:00"),
            Dates::Named => format!("{} {day}, 2026 {half}", MONTHS[month - 1]),
        };
        let mark = if self.has_decimal_commas && self.delimiter == ";" { ',' } else { '.' };
        let price = format!("{}{mark}{:02}", event.cents / 100, event.cents % 100);
        let click = u8::from(event.click).to_string();
        self.line([format!("u{}", event.user), event.city.into(), price, seen, click])
    }

    fn write(&self, dir: &TestDir, events: &[Event]) -> String {
        let mut lines =
            Vec::from_iter(self.title.lines().map(|line| line.replace('_', self.delimiter)));
        let name = |name: &str| if self.in_capitals { name.to_uppercase() } else { name.into() };
        lines.push(self.line(NAMES.map(name)));
        for (index, event) in events.iter().enumerate() {
            lines.push(self.row(event));
            let empty = [self.line(Default::default()), "  ".into(), String::new()];
            lines.extend(empty.into_iter().nth(index % 4).filter(|_| self.has_empty_rows));
        }
        let text = lines.join(self.line_end) + self.line_end;
        let bytes = match self.encoding {
            "utf-16" => {
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
            }
            "windows-1252" => text.chars().map(|c| u8::try_from(c).expect("Latin-1")).collect(),
            _ => text.into_bytes(),
        };
        dir.file(self.name, bytes)
    }

    fn schema(&self) -> String {
        let order = if self.dates == Dates::MonthFirst { "mdy" } else { "dmy" };
        let settings = format!("[file]\nencoding = '{}'\ndate_order = '{order}'", self.encoding);
        format!("{SCHEMA}{}", if self.declares { &settings } else { "" })
    }

    /// Returns the settings of which an error must name one. Without any, there must be no error.
    fn lacking(&self, events: &[Event]) -> Vec<&'static str> {
        let is_ascii =
            self.encoding != "utf-16" && events.iter().all(|event| event.city.is_ascii());
        let is_ambiguous =
            |event: &Event| event.seen.1 <= 12 && event.seen.1 != event.seen.0 as u32;
        let has_order = !matches!(self.dates, Dates::DayFirst | Dates::MonthFirst);
        let lacks_encoding = self.encoding != "utf-8" && !is_ascii;
        let lacks_order = !has_order && events.iter().any(is_ambiguous);
        let settings = [(lacks_encoding, "`encoding`"), (lacks_order, "`date_order`")].into_iter();
        settings.filter(|(lacks, _)| *lacks && !self.declares).map(|(_, name)| name).collect()
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let seen = (1..=4_usize, 1..=28_u32, 0..24_u32, 0..60_u32);
    let event = (0..9_u8, select(&CITIES[..]), 0..200_000_u32, seen, any::<bool>());
    let event =
        event.prop_map(|(user, city, cents, seen, click)| Event { user, city, cents, seen, click });
    proptest::collection::vec(event, 2..8)
}

prop_compose! {
    fn forms()(
        delimiter in select(vec![",", ";", "\t", "|"]),
        space in select(vec!["", " "]),
        line_end in select(vec!["\n", "\r\n", "\r"]),
        name in select(vec!["log.csv", "LOG.CSV", "log.tsv"]),
        title in select(vec!["", "Clicks, by day\n\n", "Clicks____\n____", "# From: shop\nsep=_"]),
        encoding in select(vec!["utf-8", "utf-8", "windows-1252", "utf-16"]),
        dates in select(vec![Dates::Iso, Dates::DayFirst, Dates::MonthFirst, Dates::YearFirst, Dates::Named]),
        [declares, in_capitals, has_empty_rows, has_decimal_commas, quotes_all] in any::<[bool; 5]>(),
    ) -> Form {
        Form {
            delimiter, space, line_end, name, title, encoding, dates,
            declares, in_capitals, has_empty_rows, has_decimal_commas, quotes_all,
        }
    }
}

type Inputs = (Vec<Vec<u64>>, Vec<f32>);

fn inputs(batch: &Encoded) -> Inputs {
    (batch.features.iter().map(|keys| keys.keys.clone()).collect(), batch.numbers.clone())
}

fn trained(file: &str, schema_text: &str, bytes_max: u64) -> Result<(Inputs, Vec<f32>)> {
    let schema = schema(schema_text);
    let files = open(&[file], &schema)?.split_size(1, bytes_max);
    let batch = batches(files, schema, options(100))?.remove(0);
    Ok((inputs(&batch), batch.labels))
}

fn scored(file: &str, schema_text: &str) -> Result<Inputs> {
    let schema = schema(schema_text).for_prediction();
    let columns = Vec::from_iter(schema.columns());
    let data = Unlabeled::open(&[file], &schema, &schema.spec().file, &columns, &[])?;
    let rows = data.rows()?.next().expect("a chunk")?;
    Ok(inputs(&Encoder::new(schema.clone()).encode(&rows.split, &rows.chunk)?))
}

/// Returns the name, the rows, the distinct values and the range of each column.
fn inspected(file: &str, spec: &FileSpec) -> Result<Vec<String>> {
    let scan = Scan { threads: 1.try_into().expect("not 0"), sample_rows: None };
    let profile = scan.run(&open_all_columns(&[file], spec)?, &Profile::default(), |_| {})?;
    let described = profile.statistics.columns.into_iter().map(|column| {
        let values = (column.values.distinct_count(), column.values.numbers.range());
        format!("{} {} {values:?}", column.name.to_lowercase(), column.rows)
    });
    Ok(described.collect())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn each_form_gives_the_clean_batch_or_a_named_error(
        events in events(),
        form in forms(),
        bytes_max in select(vec![13_u64, 60, 1 << 20]),
    ) {
        let dirs = [TestDir::new(), TestDir::new()];
        let clean = CLEAN.write(&dirs[0], &events);
        let expected = trained(&clean, SCHEMA, 1 << 20).expect("the clean batch");
        let cities = events.iter().map(|event| Salt::new("city").key(event.city.as_bytes()));
        prop_assert_eq!(&expected.0.0[1], &Vec::from_iter(cities));
        let file = form.write(&dirs[1], &events);
        let settings = form.schema();
        let lacking = form.lacking(&events);
        if lacking.is_empty() {
            prop_assert_eq!(&trained(&file, &settings, bytes_max)?, &expected);
            prop_assert_eq!(scored(&file, &settings)?, expected.0);
            let spec = schema(&settings).spec().file.clone();
            prop_assert_eq!(inspected(&file, &spec)?, inspected(&clean, &FileSpec::default())?);
        } else {
            for error in [message(trained(&file, &settings, bytes_max)), message(scored(&file, &settings))] {
                prop_assert!(lacking.iter().any(|setting| error.contains(setting)), "{}", error);
            }
        }
    }
}

#[test]
fn a_file_that_has_the_columns_as_named_keeps_its_keys() {
    for (content, settings, column, expected) in [
        ("a,b\n x ,1\n", "", "a", &[" x "][..]),
        ("a, b\nx , y\n", "", " b", &[" y"]),
        ("a, b\nx , y\n", "", "a", &["x "]),
        ("1, y\n", "columns = ['a', 'b']", "b", &[" y"]),
        ("a;b\n1;2\n", "", "a;b", &["1;2"]),
        ("a\nx|y\nz|1\nz|2\n", "", "a", &["x|y", "z|1", "z|2"]),
        ("a,,\nx,y,z\n1,2,3\n", "", "a", &["x", "1"]),
        ("A,a\nx,y\n", "", "a", &["y"]),
        ("a;b\n12,5;1\n", "delimiter = ';'", "a", &["12,5"]),
        (
            "a,b\n03/04/2026,1\n1 Jan 2026,1\n",
            "date_order = 'dmy'",
            "a",
            &["03/04/2026", "1 Jan 2026"],
        ),
        ("a,b\nx\ry,1\n", "", "a", &["x\ry"]),
    ] {
        let schema =
            format!("dim = 1\n[[key]]\ncolumn = '{column}'\ntable = 't'\n[file]\n{settings}");
        let keys = Vec::from_iter(expected.iter().map(|text| Salt::new("t").key(text.as_bytes())));
        assert_eq!(
            text("x.csv", content, &schema).expect(content).features[0].keys,
            keys,
            "{content}"
        );
    }
}

#[test]
fn empty_rows_keep_their_places_where_they_had_one() {
    let content = "a,y\nx,1\n,\nz,0\n";
    let key = "dim = 1\n[[key]]\ncolumn = 'a'\n";
    assert_eq!(text("x.csv", content, key).expect("a batch").rows(), 3);
    let labeled = schema(&format!("{key}[[label]]\ncolumn = 'y'"));
    let dir = TestDir::new();
    let file = dir.file("x.csv", content);
    assert_eq!(all(&[&file], labeled.clone()).expect("a batch").slots(), 2);
    let skipping = all(&[&file], labeled.for_training([].into(), 0.5)).expect("a batch");
    assert_eq!((skipping.rows(), skipping.slots()), (2, 3));
    let only_inputs = dir.file("y.csv", "a,b\n1,2\n,\n");
    assert_eq!(scored(&only_inputs, "[[number]]\ncolumns = ['a', 'b']").expect("rows").1.len(), 4);
}

#[test]
fn splits_are_byte_ranges_of_the_whole_file() {
    let dir = TestDir::new();
    let file = dir.file("x.csv", "Title\r\ra;b\r1;2\r3;x\r");
    let schema = schema("[[number]]\ncolumns = ['a', 'b']");
    let files = open(&[&file], &schema).expect("files").split_size(1, 10);
    assert_eq!(files.splits().expect("splits")[1].part, Part::Bytes { start: 9, end: 19 });
    assert!(message(batches(files, schema, options(9))).starts_with("x.csv: row 5, column \"b\""));
}

#[test]
fn numbers_and_dates_are_read_or_name_their_setting() {
    const DAY: f32 = 86_400.0;
    for (values, settings, expected) in [
        ("12,5 -0,125 1,234", "", Ok(&[12.5, -0.125, 1.234][..])),
        ("0.5 1.234", "", Ok(&[0.5, 1.234])),
        ("1,234", "decimal = ','", Ok(&[1.234])),
        ("12,5 1.234", "decimal = '.'\nmissing", Ok(&[0.0, 1.234])),
        ("1,234", "", Err("`decimal = \",\"`")),
        ("12,5 1.234", "", Err("row 3, column \"a\": \"1.234\" is ambiguous")),
        ("1.234,50 1.234", "", Err("\"1.234\" is ambiguous")),
        ("12,5 2.1 1.234", "", Err("\"1.234\" is ambiguous")),
        ("12,5 2.1 1,234", "", Err("\"1,234\" is ambiguous")),
        ("2,500", "decimal = '.'", Err("If the comma separates thousands")),
        ("12,5", "decimal = '.'", Err("`decimal = \",\"`")),
        ("1.234,5 -1,234,567.5 1\u{a0}234,5", "", Ok(&[1234.5, -1_234_567.5, 1234.5])),
        ("1.23,5", "", Err("is not a number")),
        ("13/1/1970 1/14/1970 2.Jan.1970 1/1/1970", "", Ok(&[12.0 * DAY, 13.0 * DAY, DAY, 0.0])),
        ("12:00AM 12:30PM 1:00:01", "", Ok(&[0.0, 45_000.0, 3601.0])),
        ("2/1/70 1970/1/3", "date_order = 'dmy'", Ok(&[DAY, 2.0 * DAY])),
        ("03/04/2026", "", Err("is ambiguous, because the day")),
        ("13/04/2026", "date_order = 'mdy'", Err("is not in the declared order")),
        ("31/02/2026", "", Err("is not a number")),
        ("13:00PM", "", Err("is not a number")),
        ("1", "delimiter = ','", Err("no column \"a\"")),
        ("1", "encoding = 'x'", Err("encoding \"x\" is unknown")),
    ] {
        let (settings, missing) = match settings.strip_suffix("missing") {
            Some(settings) => (settings, "missing = ['12,5']"),
            None => (settings, ""),
        };
        let content =
            values.split(' ').fold("a;b\n".to_owned(), |text, value| text + value + ";x\n");
        let dir = TestDir::new();
        let settings = format!("{missing}\n[[number]]\ncolumn = 'a'\n[file]\n{settings}");
        let read = downpour_features::Schema::parse(&settings)
            .and_then(|schema| all(&[&dir.file("x.csv", content)], schema));
        match expected {
            Ok(numbers) => assert_eq!(read.expect(values).numbers, numbers, "{values}"),
            Err(part) => assert!(message(read).contains(part), "{values}"),
        }
    }
}

#[test]
fn only_the_text_that_is_read_must_be_utf8() {
    let dir = TestDir::new();
    // The halves of one character are in two rows.
    let file = dir.file("x.csv", b"a,b\nx,y\nx,\xc3\nx,\xa9\n");
    let read = |sections: &str| all(&[&file], schema(&format!("dim = 1\n{sections}")));
    assert_eq!(read("[[key]]\ncolumn = 'a'").expect("a batch").rows(), 3);
    let bytes = read("[[passthrough]]\ncolumn = 'b'\ntype = 'bytes'").expect("a batch");
    assert_eq!(bytes.passthrough[1].as_deref(), Some(&b"\xc3"[..]));
    let error = message(read("[[key]]\ncolumn = 'b'"));
    assert!(
        error.starts_with("x.csv: row 3: column \"b\"") && error.contains("`encoding`"),
        "{error}"
    );
    let skipping = schema("dim = 1\n[[key]]\ncolumn = 'b'").for_training([].into(), 0.9);
    assert_eq!(all(&[&file], skipping).expect("a batch").rows(), 1);

    // The second byte of this character is a bar in ASCII.
    let settings = "dim = 1\n[[key]]\ncolumn = 'a'\n[file]\nencoding = 'shift_jis'";
    let batch =
        all(&[&dir.file("y.csv", b"a|b\n\x83\x7c|1\n")], schema(settings)).expect("a batch");
    assert_eq!(batch.features[0].keys, [Salt::new("a").key("ポ".as_bytes())]);
    let cut = all(&[&dir.file("z.csv", b"b|a\n1|x\n1|\x83")], schema(settings));
    assert!(message(cut).starts_with("z.csv: row 3: column \"a\""));
}

#[test]
fn json_may_have_bare_floats_and_names_in_capitals() {
    let schema = "dim = 1\n[[key]]\ncolumn = 'k'\n[[number]]\ncolumn = 'x'\ndefault = 7";
    let content = r#"{"K": "\" NaN", "X": NaN, "other": [-Infinity, Infinity]}"#;
    let batch = text("x.JSONL", content, schema).expect("a batch");
    assert_eq!(inputs(&batch), (vec![vec![Salt::new("k").key(b"\" NaN")]], vec![7.0]));
    let infinite = text("x.jsonl", r#"{"k": 1, "x": Infinity}"#, schema);
    assert!(message(infinite).contains("not a finite number"));
}

#[test]
fn rows_that_fit_commas_and_semicolons_need_a_delimiter() {
    let dir = TestDir::new();
    let read = |content: &str, settings: &str| {
        let text = format!("[[number]]\ncolumn = 'b'\n[file]\ncolumns = ['a', 'b']\n{settings}");
        all(&[&dir.file("x.csv", content)], schema(&text))
    };
    let prices = "pen;1,5\nink;2,25\n";
    assert!(message(read(prices, "")).contains("set `delimiter`"));
    assert_eq!(read(prices, "delimiter = ';'").expect("declared").numbers, [1.5, 2.25]);
    assert_eq!(read("pen;ink,1\npad;map,2\n", "").expect("lists").numbers, [1.0, 2.0]);
}
