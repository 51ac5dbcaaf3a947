//! The pages. All of them are in one directory and use relative URLs, so a prefix works.

use downpour_proto::status::{Coordinator, Disk, Health, Node, Problem, Shard, Stream};
use downpour_proto::v1::QualityWindow;

use super::Model;
use super::chart::{BLUE, Chart, ORANGE, RED, Window};
use super::format::{self, age, bytes, count, latency, percent, plural, quantity, score};
use super::history::{History, SPAN_MS};
use super::html::{Html, Query, html, url};
use super::snapshot::{Checkpoint, Job, Snapshot, Worker, load, reported, sum};
use super::table::{Cell, Table, badge};

/// The path and the title of each page in the navigation bar.
pub(super) const PAGES: [(&str, &str); 6] = [
    ("", "Overview"),
    ("jobs", "Jobs"),
    ("servers", "Servers"),
    ("shards", "Shards"),
    ("workers", "Workers"),
    ("events", "Events"),
];
/// Maximum number of rows of a table that another page shows in full.
const PREVIEW_ROWS: usize = 8;
/// Maximum number of squares in a job's shard map. With more shards, each square covers several.
const SQUARES_MAX: usize = 256;
const PROBLEMS_MAX: usize = 6;

/// Returns `None` if there is no page at `path`.
pub(super) fn render(model: &Model, path: &str, query: &Query, now_ms: u64) -> Option<Html> {
    let tab = if path == "job" { "jobs" } else { path };
    let (_, title) = PAGES.iter().find(|(page, _)| *page == tab)?;
    let tabs = PAGES.iter().map(|(page, title)| {
        html!("<a href='./{}' aria-current='{}'>{}</a>", page, *page == tab, title)
    });
    let content = model.snapshot.as_ref().map(|snapshot| {
        let page = Page { snapshot, history: &model.history, query, now_ms };
        match path {
            "jobs" => section("Jobs", page.jobs().browse(query)),
            "job" => page.job(),
            "servers" => page.servers_page(),
            "shards" => page.shards_page(),
            "workers" => section("Workers", page.workers(query.get("job")).browse(query)),
            "events" => section("Events", page.events().browse(query)),
            _ => page.overview(),
        }
    });
    let problems = model.snapshot.as_ref().map_or(&[][..], |snapshot| &snapshot.problems);
    let (state, alerts) = match (&model.error, &model.snapshot) {
        (Some(error), Some(snapshot)) => {
            let since = age(snapshot.at_ms, now_ms);
            ("no leader", alert(true, &format!("{error} The data below was updated {since}.")))
        }
        (Some(error), None) => ("no leader", alert(true, error)),
        (None, _) => {
            let shown = problems.iter().take(PROBLEMS_MAX).map(problem_alert);
            let more = problems.len().saturating_sub(PROBLEMS_MAX);
            let more = (more > 0).then(|| alert(false, &plural(more, "more problem")));
            let state = |critical| if critical { "unavailable" } else { "degraded" };
            (
                problems.first().map_or("healthy", |worst| state(worst.critical)),
                shown.chain(more).collect(),
            )
        }
    };
    Some(html!(
        "<!doctype html><html lang='en'><head><meta charset='utf-8'>\
         <meta name='viewport' content='width=device-width, initial-scale=1'>\
         <title>{} · {} · Downpour</title><link rel='icon' href='icon.svg'>\
         <link rel='stylesheet' href='style.css'><script src='refresh.js' defer></script></head>\
         <body><header><a class='brand' href='./'><img src='icon.svg' alt=''>Downpour</a>\
         <nav>{}</nav><div id='status'><span>{}</span>{}</div>\
         <label><input id='live' type='checkbox' checked> Live</label></header>\
         <p id='offline' class='alert critical' role='alert' hidden></p>\
         <main id='main'><div role='alert'>{}</div><div class='{}'>{}</div></main>\
         <footer>Served by coordinator {} · Downpour {} · <a href='api/state'>State</a> and \
         <a href='api/history'>history</a> as JSON</footer></body></html>",
        title,
        model.cluster,
        tabs.collect::<Html>(),
        model.cluster,
        badge(state),
        alerts,
        if model.error.is_some() { "stale" } else { "current" },
        content.unwrap_or_default(),
        model.coordinator,
        env!("CARGO_PKG_VERSION"),
    ))
}

fn alert(critical: bool, text: &str) -> Html {
    html!("<p class='alert {}'>{}</p>", if critical { "critical" } else { "warning" }, text)
}

fn problem_alert(problem: &Problem) -> Html {
    let mut sentence = format!("{problem}.");
    if let Some(first) = sentence.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    alert(problem.critical, &sentence)
}

fn coordinator_state(coordinator: &Coordinator) -> &'static str {
    match () {
        () if coordinator.leader => "leader",
        () if !coordinator.reachable => "unreachable",
        () if coordinator.learner => "learner",
        () => "follower",
    }
}

fn server_state(server: &Node) -> &'static str {
    match server.admission {
        _ if !server.alive => "dead",
        "open" => "alive",
        admission => admission,
    }
}

/// Returns the tile with the number and the size of the rows in `shards`.
fn rows_tile<'a>(shards: impl Iterator<Item = &'a Shard>) -> Html {
    let shards: Vec<&Shard> = shards.collect();
    let total = |of: fn(&Shard) -> u64| sum(shards.iter().map(|one| reported(one, of(one) as f64)));
    tile("Rows", &quantity(total(|shard| shard.rows)), &bytes(total(|shard| shard.bytes)))
}

fn section(title: &str, content: Html) -> Html {
    html!("<section><h2>{}</h2>{}</section>", title, content)
}

fn tile(title: &str, value: &str, note: &str) -> Html {
    html!("<div><h3>{}</h3><b>{}</b><span>{}</span></div>", title, value, note)
}

fn job_link(job: &Job) -> Cell {
    Cell::link(&job.status.name, &url("job", "name", &job.status.name))
}

fn servers_cell<'a>(names: impl IntoIterator<Item = &'a String>) -> Cell {
    let names: Vec<&str> = names.into_iter().map(String::as_str).collect();
    let link = |name: &&str| html!("<a href='{}'>{}</a> ", url("shards", "server", name), name);
    Cell::new(&names.join(" "), names.iter().map(link).collect())
}

fn epochs(job: &Job) -> String {
    if job.status.stream.is_some() {
        return "stream".into();
    }
    let Some(data) = &job.status.data else { return "–".into() };
    format!("{} of {}", score((job.epochs_done * 10.0).floor() / 10.0), count(data.epochs as f64))
}

/// Draws one square per shard, in the color of its health.
fn shard_map(job: &Job) -> Html {
    let size = job.shards.len().div_ceil(SQUARES_MAX).max(1);
    let squares = job.shards.chunks(size).filter_map(|shards| {
        let worst = shards.iter().rev().max_by_key(|shard| shard.health())?;
        let state = worst.health().name();
        let primary = worst.primary.as_deref().filter(|_| !worst.lost).unwrap_or("none");
        let title = match shards {
            [first, .., last] => format!("Shards {} to {}: {state}", first.shard, last.shard),
            _ => format!("Shard {}: {state}, primary {primary}", worst.shard),
        };
        Some(html!("<i data-state='{}' title='{}'></i>", state, title))
    });
    let all = Query::default().with("job", &job.status.name);
    let legend = Health::ALL.into_iter().map(|health| (health.name(), job.count(health)));
    let legend = legend.filter(|(_, shards)| *shards > 0).map(|(state, shards)| {
        let url = all.with("state", state).url("shards");
        let shards = count(shards as f64);
        html!("<a href='{}'><i data-state='{}'></i>{} {}</a>", url, state, shards, state)
    });
    html!(
        "<div class='map'><div class='legend'><b>{}, {} each</b>{}</div>\
         <div class='squares'>{}</div></div>",
        format!("{}: {}", job.status.name, plural(job.shards.len(), "shard")),
        plural(job.status.replicas as usize, "replica"),
        legend.collect::<Html>(),
        squares.collect::<Html>()
    )
}

struct Page<'a> {
    snapshot: &'a Snapshot,
    history: &'a History,
    query: &'a Query,
    now_ms: u64,
}

impl Page<'_> {
    fn overview(&self) -> Html {
        let Snapshot { nodes: servers, coordinators, jobs, .. } = self.snapshot;
        let alive = servers.iter().filter(|server| server.alive).count();
        let reachable = coordinators.iter().filter(|one| one.leader || one.reachable).count();
        let leader = coordinators.iter().find(|one| one.leader);
        let leader = leader.map_or_else(String::new, |one| format!("{} is the leader", one.id));
        let shards = self.snapshot.shards().count();
        let replicated =
            self.snapshot.shards().filter(|shard| shard.health() <= Health::Moving).count();
        let of = |part, all| format!("{} of {}", count(part as f64), count(all as f64));
        let workers = jobs.iter().map(Job::worker_count).sum::<usize>();
        let tiles = [
            tile("Coordinators", &of(reachable, coordinators.len()), &leader),
            tile("Servers", &of(alive, servers.len()), "alive"),
            tile("Shards", &of(replicated, shards), "fully replicated"),
            tile("Workers", &count(workers as f64), &format!("in {}", plural(jobs.len(), "job"))),
            tile("Samples/s", &quantity(sum(jobs.iter().map(|job| job.samples_per_s))), "all jobs"),
            rows_tile(self.snapshot.shards()),
        ];
        let featured = jobs.iter().max_by_key(|job| (job.worker_count() > 0, job.status.job));
        let training = featured.map_or_else(
            || section("Jobs", self.jobs().preview(0, "jobs")),
            |job| self.training(job),
        );
        html!(
            "<div class='tiles'>{}</div>{}{}{}{}{}{}",
            Html::from_iter(tiles),
            training,
            self.cluster_charts(),
            self.replication(""),
            section("Servers", self.servers().preview(PREVIEW_ROWS, "servers")),
            if jobs.is_empty() {
                Html::default()
            } else {
                section("Jobs", self.jobs().preview(PREVIEW_ROWS, "jobs"))
            },
            section("Recent events", self.events().preview(PREVIEW_ROWS, "events")),
        )
    }

    fn job(&self) -> Html {
        let name = self.query.get("name");
        let Some(job) = self.snapshot.jobs.iter().find(|job| job.status.name == name) else {
            return html!("<p class='empty'>The cluster has no job named “{}”.</p>", name);
        };
        let best = job.status.validation.as_ref().and_then(|validation| validation.best.as_ref());
        let best = best.map_or_else(
            || tile("Best validation", "–", "not validated"),
            |best| {
                let note = format!("{} at step {}", best.metric, count(best.clock as f64));
                tile("Best validation", &score(best.value), &note)
            },
        );
        let tiles = [
            tile("Epochs", &epochs(job), "trained"),
            tile("Step", &count(job.clock as f64), "of the fastest worker"),
            tile("Workers", &count(job.worker_count() as f64), &job.status.consistency),
            tile("Samples/s", &quantity(job.samples_per_s), "all workers"),
            best,
            rows_tile(job.shards.iter()),
        ];
        let checkpoints = self.history.jobs.get(name).map_or(&[][..], |job| &job.checkpoints);
        let workers = self.workers(name).preview(2 * PREVIEW_ROWS, &url("workers", "job", name));
        html!(
            "<div class='tiles'>{}</div>{}{}{}{}{}",
            Html::from_iter(tiles),
            self.training(job),
            job.status.stream.as_ref().map(|stream| self.stream(stream)).unwrap_or_default(),
            section("Workers", workers),
            section("Checkpoints", self.checkpoints(checkpoints).preview(usize::MAX, "")),
            self.replication(name),
        )
    }

    fn servers_page(&self) -> Html {
        let coordinators = self.snapshot.coordinators.iter().map(|one| {
            [
                Cell::text(&one.id.to_string()),
                Cell::state(coordinator_state(one)),
                Cell::text(&one.address),
                Cell::number(one.matched as f64, count),
            ]
        });
        let coordinators = Table::new(&["ID", "State", "Address", ">Log index"], coordinators, "");
        let disks = self.disks().map(|disks| section("Disks", disks.preview(usize::MAX, "")));
        html!(
            "{}{}{}",
            section("Servers", self.servers().browse(self.query)),
            disks.unwrap_or_default(),
            section("Coordinators", coordinators.preview(usize::MAX, ""))
        )
    }

    fn shards_page(&self) -> Html {
        let [job, server, state] = ["job", "server", "state"].map(|key| self.query.get(key));
        let is_selected = |shard: &Shard| {
            let mut hosts = shard.in_sync.iter().chain(&shard.learner);
            (server.is_empty() || hosts.any(|name| name == server))
                && (state.is_empty() || state == shard.health().name())
        };
        let rows = self.shards(job).filter(|(_, shard)| is_selected(shard)).map(|(job, shard)| {
            [
                job_link(job),
                Cell::number(shard.shard.into(), count),
                Cell::state(shard.health().name()).sorted_by(f64::from(shard.health() as u8)),
                servers_cell(shard.primary.iter().filter(|_| !shard.lost)),
                servers_cell(shard.backups()),
                servers_cell(&shard.learner),
                Cell::number(reported(shard, shard.rows as f64), count),
                Cell::number(reported(shard, shard.bytes as f64), bytes),
                Cell::number(reported(shard, shard.pull_rows_per_s), quantity),
                Cell::number(reported(shard, shard.rows_per_s), quantity),
                Cell::number(shard.staleness.stale_clocks.unwrap_or(f64::NAN), quantity),
            ]
        });
        let titles = &[
            "Job",
            ">Shard",
            "State",
            "Primary",
            "Backups",
            "Learner",
            ">Rows",
            ">Size",
            ">Pulled rows/s",
            ">Pushed rows/s",
            ">Staleness",
        ];
        let table = Table::new(titles, rows, "There are no such shards.").browse(self.query);
        let conditions = [(" of job ", job), (" on server ", server), (" that are ", state)];
        let conditions = conditions.iter().filter(|(_, value)| !value.is_empty());
        let title = conditions.fold("Shards".to_owned(), |all, (words, value)| all + words + value);
        html!("{}{}", self.replication(job), section(&title, table))
    }

    /// Returns the job with this name, or all jobs if the name is empty.
    fn selected(&self, name: &str) -> impl Iterator<Item = &Job> {
        self.snapshot.jobs.iter().filter(move |job| name.is_empty() || job.status.name == name)
    }

    fn shards(&self, job: &str) -> impl Iterator<Item = (&Job, &Shard)> {
        self.selected(job).flat_map(|job| job.shards.iter().map(move |shard| (job, shard)))
    }

    /// Returns the selected time range, shortened to the history that there is.
    fn window(&self) -> Window {
        let span_ms = if self.query.get("range") == "1h" { SPAN_MS } else { 300_000 };
        let first_ms = self.history.shards.0.front().map_or(self.now_ms, |(at_ms, _)| *at_ms);
        let span_ms = self.now_ms.saturating_sub(first_ms).clamp(30_000, span_ms);
        Window { end_ms: self.now_ms, span_ms }
    }

    fn charts(&self, title: Html, charts: [Html; 4]) -> Html {
        let ranges = [("", "5 min"), ("1h", "1 h")].into_iter().map(|(range, text)| {
            let url = self.query.with("range", range).url("");
            let current = self.query.get("range");
            html!("<a href='{}' aria-current='{}'>{}</a>", url, current == range, text)
        });
        html!(
            "<section><div class='heading'><h2>{}</h2><nav>{}</nav></div>\
             <div class='charts'>{}</div></section>",
            title,
            ranges.collect::<Html>(),
            Html::from_iter(charts)
        )
    }

    fn training(&self, job: &Job) -> Html {
        let Some(history) = self.history.jobs.get(&job.status.name) else { return Html::default() };
        let chart = |title, name, format| Chart { title, lines: [(name, BLUE)], format };
        let charts = [
            chart("Training loss by step", "loss", score as fn(f64) -> String)
                .by_step(&history.loss),
            chart("Validation by step", &history.validation_metric, score)
                .by_step(&history.validation),
            chart("Throughput", "samples/s", quantity)
                .by_time(&history.samples_per_s, self.window()),
            chart("Staleness", "steps", quantity).by_time(&history.staleness, self.window()),
        ];
        let link = url("job", "name", &job.status.name);
        self.charts(
            html!("Job <a href='{}'>{}</a> {}", link, job.status.name, badge(job.state)),
            charts,
        )
    }

    fn stream(&self, stream: &Stream) -> Html {
        let lag = stream.lag_seconds.map(|seconds| format::duration((seconds * 1000.0) as u64));
        let tiles = [
            tile("Lag", lag.as_deref().unwrap_or("–"), "behind the source"),
            tile("Backlog", &count(stream.lag_records as f64), "records"),
            tile("Malformed", &count(stream.malformed as f64), "records skipped"),
        ];
        let first_ms = stream.windows.first().map_or(self.now_ms, |first| first.clock_ms);
        let range = Window { end_ms: self.now_ms, span_ms: self.now_ms.saturating_sub(first_ms) };
        let chart = |title, metric: fn(&QualityWindow) -> Option<f64>| {
            let windows = stream.windows.iter();
            let points = windows.filter_map(|window| Some((window.clock_ms, metric(window)?)));
            Chart { title, lines: [("before training", BLUE)], format: score }.by_age(points, range)
        };
        let charts = [
            chart("Log loss", |window| window.log_loss),
            chart("AUC", |window| window.auc),
            chart("Calibration", |window| window.calibration),
        ];
        let [tiles, charts] = [tiles, charts].map(Html::from_iter);
        let content =
            html!("<div class='tiles'>{}</div><div class='charts'>{}</div>", tiles, charts);
        section("Stream", content)
    }

    fn cluster_charts(&self) -> Html {
        let history = self.history;
        let window = self.window();
        let percentiles =
            |title| Chart { title, lines: [("p50", BLUE), ("p99", ORANGE)], format: latency };
        let rows = [("pulled", BLUE), ("pushed", ORANGE)];
        let shards = [("moving", BLUE), ("under-replicated", ORANGE), ("lost", RED)];
        let charts = [
            Chart { title: "Rows per second", lines: rows, format: quantity }
                .by_time(&history.rows_per_s, window),
            percentiles("Pull latency, slowest server").by_time(&history.pull_latency_s, window),
            percentiles("Push latency, slowest server").by_time(&history.push_latency_s, window),
            Chart { title: "Shards", lines: shards, format: count }
                .by_time(&history.shards, window),
        ];
        self.charts(html!("Cluster"), charts)
    }

    /// Returns the shard maps, with the least healthy first, and the moves in progress.
    fn replication(&self, job: &str) -> Html {
        let mut jobs: Vec<&Job> = self.selected(job).collect();
        jobs.sort_by_cached_key(|job| std::cmp::Reverse((job.health(), job.status.job)));
        let maps: Html = jobs.into_iter().take(PREVIEW_ROWS).map(shard_map).collect();
        if maps.is_empty() {
            return maps;
        }
        let moves = self.shards(job).filter_map(|(job, shard)| {
            let (from, to, step) = match &shard.moving {
                Some(moving) => (&moving.from, &moving.to, moving.step),
                None => (shard.primary.as_ref()?, shard.learner.as_ref()?, "re-replicating"),
            };
            Some((step, job, shard, from, to))
        });
        let mut moves: Vec<_> = moves.collect();
        moves.sort_by_key(|(step, ..)| *step == "queued");
        let moves = moves.into_iter().map(|(step, job, shard, from, to)| {
            [
                job_link(job),
                Cell::number(shard.shard.into(), count),
                Cell::state(step),
                servers_cell([from]),
                servers_cell([to]),
                Cell::number(reported(shard, shard.bytes as f64), bytes),
            ]
        });
        let titles = &["Job", ">Shard", "Transfer", "From", "To", ">Size"];
        let all = Query::default().with("job", job).with("sort", 2).with("order", "desc");
        let moves = Table::new(titles, moves, "No shard is being moved or copied.");
        section("Replication", html!("{}{}", maps, moves.preview(PREVIEW_ROWS, &all.url("shards"))))
    }

    fn jobs(&self) -> Table {
        let rows = self.snapshot.jobs.iter().rev().map(|job| {
            let done = job
                .status
                .data
                .as_ref()
                .map_or(f64::NAN, |data| job.epochs_done / data.epochs as f64);
            let bar = done.is_finite().then(|| html!("<progress value='{}'></progress>", done));
            let saved = job.checkpoints.iter().find(|one| one.state == "complete");
            let saved_ms = saved.map(|checkpoint| checkpoint.started_ms);
            let saved = saved_ms.map_or_else(|| "none".into(), |at_ms| age(at_ms, self.now_ms));
            [
                job_link(job),
                Cell::state(job.state),
                Cell::new("", html!("{}{}", bar.unwrap_or_default(), epochs(job))).sorted_by(done),
                Cell::number(job.clock as f64, count),
                Cell::number(job.worker_count() as f64, count),
                Cell::number(job.samples_per_s, quantity),
                Cell::number(job.loss, score),
                Cell::text(&job.status.consistency),
                Cell::state(job.health().name()),
                Cell::text(&saved).sorted_by(saved_ms.unwrap_or(0) as f64),
            ]
        });
        let titles = &[
            "Job",
            "State",
            "Epochs",
            ">Step",
            ">Workers",
            ">Samples/s",
            ">Loss",
            "Consistency",
            "Shards",
            "Last checkpoint",
        ];
        Table::new(titles, rows, "There are no jobs. A job appears when its first worker starts.")
    }

    fn servers(&self) -> Table {
        let replicas = |server: &Node| server.primaries + server.backups + server.learners;
        let most = self.snapshot.nodes.iter().map(replicas).max().unwrap_or(0).max(1);
        let rows = self.snapshot.nodes.iter().map(|server| {
            let Node { name, primaries, backups, learners, .. } = server;
            let memory_bytes = load(server, server.load.memory_bytes as f64);
            let bar = html!(
                "<svg class='bar' viewBox='0 0 {} 1' preserveAspectRatio='none'>\
                 <title>Primaries, backups and learners: {}, {}, {}</title>\
                 <path class='learners' d='M0 0h{}v1H0'/><path class='backups' d='M0 0h{}v1H0'/>\
                 <path class='primaries' d='M0 0h{}v1H0'/></svg>{} + {}",
                most,
                primaries,
                backups,
                learners,
                replicas(server),
                primaries + backups,
                primaries,
                primaries,
                backups
            );
            let memory = match load(server, server.load.memory_limit as f64) {
                limit if limit > 0.0 => format!("{} of {}", bytes(memory_bytes), bytes(limit)),
                _ => bytes(memory_bytes),
            };
            [
                Cell::link(name, &url("shards", "server", name)),
                Cell::state(server_state(server)),
                Cell::text(&server.address),
                Cell::text(&server.zone),
                Cell::new("", bar).sorted_by(replicas(server) as f64),
                Cell::text(&memory).sorted_by(memory_bytes),
                Cell::number(load(server, server.load.pulled_bytes_per_s), bytes),
                Cell::number(load(server, server.load.pushed_bytes_per_s), bytes),
                Cell::number(load(server, server.load.pull_p50_s), latency),
                Cell::number(load(server, server.load.pull_p99_s), latency),
                Cell::number(load(server, server.load.push_p50_s), latency),
                Cell::number(load(server, server.load.push_p99_s), latency),
            ]
        });
        let titles = &[
            "Server",
            "State",
            "Address",
            "Zone",
            "Primaries + backups",
            ">Memory",
            ">Pulled/s",
            ">Pushed/s",
            ">Pull p50",
            ">Pull p99",
            ">Push p50",
            ">Push p99",
        ];
        Table::new(titles, rows, "No server has registered.")
    }

    /// Returns `None` if no server has a disk.
    fn disks(&self) -> Option<Table> {
        let row = |server: &Node, disk: Disk| {
            let used_bytes = load(server, disk.used_bytes as f64);
            let used = format!("{} of {}", bytes(used_bytes), bytes(disk.limit_bytes as f64));
            [
                Cell::link(&server.name, &url("shards", "server", &server.name)),
                Cell::text(&used).sorted_by(used_bytes),
                Cell::number(load(server, disk.cold_rows as f64), quantity),
                Cell::number(load(server, disk.hit_rate), percent),
                Cell::number(load(server, disk.reads_per_s), quantity),
                Cell::number(load(server, disk.read_bytes_per_s), bytes),
                Cell::number(load(server, disk.written_bytes_per_s), bytes),
                Cell::number(load(server, disk.errors as f64), count),
            ]
        };
        let servers = self.snapshot.nodes.iter();
        let mut rows = servers.filter_map(|server| Some(row(server, server.load.disk?))).peekable();
        rows.peek()?;
        let titles = &[
            "Server",
            ">Disk",
            ">Rows on disk",
            ">Hit rate",
            ">Reads/s",
            ">Read/s",
            ">Written/s",
            ">Errors",
        ];
        Some(Table::new(titles, rows, ""))
    }

    fn workers(&self, job: &str) -> Table {
        let row = |job: &Job, worker: &Worker| {
            let status = &worker.status;
            [
                Cell::text(&status.name),
                Cell::state(worker.state),
                job_link(job),
                Cell::text(status.kind),
                Cell::number(status.session as f64, count),
                Cell::number(status.clock as f64, count),
                Cell::number(status.samples as f64, count),
                Cell::number(worker.samples_per_s(), quantity),
                Cell::number(status.loss.unwrap_or(f64::NAN), score),
                Cell::number(status.step_p50_s.unwrap_or(f64::NAN), latency),
                Cell::number(status.step_p95_s.unwrap_or(f64::NAN), latency),
                Cell::number(status.tasks_done as f64, count),
            ]
        };
        let rows = self
            .selected(job)
            .flat_map(|job| job.workers.iter().map(move |worker| row(job, worker)));
        let titles = &[
            "Worker",
            "State",
            "Job",
            "Kind",
            ">Session",
            ">Step",
            ">Samples",
            ">Samples/s",
            ">Loss",
            ">Step p50",
            ">Step p95",
            ">Tasks done",
        ];
        Table::new(titles, rows, "No worker is connected.")
    }

    fn checkpoints(&self, checkpoints: &[Checkpoint]) -> Table {
        let rows = checkpoints.iter().map(|one| {
            let took_ms = one.ended_ms.unwrap_or(self.now_ms).saturating_sub(one.started_ms);
            [
                Cell::text(&one.name),
                Cell::state(one.state),
                Cell::text(&age(one.started_ms, self.now_ms)),
                Cell::text(&format::duration(took_ms)),
                Cell::number(one.step as f64, count),
                Cell::number(one.bytes, bytes),
                Cell::text(&one.uri),
                Cell::text(&one.detail),
            ]
        });
        let titles =
            &["Checkpoint", "State", ">Started", ">Took", ">Step", ">Size", "Location", "~Detail"];
        Table::new(titles, rows, "The job has taken no checkpoint.")
    }

    fn events(&self) -> Table {
        let rows = self.snapshot.events.iter().map(|event| {
            [
                Cell::text(&format::timestamp(event.at_ms)).sorted_by(event.at_ms as f64),
                Cell::text(&age(event.at_ms, self.now_ms)).sorted_by(-(event.at_ms as f64)),
                Cell::state(&event.kind),
                Cell::text(&event.caller),
                Cell::text(&event.text),
            ]
        });
        Table::new(
            &["Time (UTC)", ">Age", "Kind", "Caller", "~Event"],
            rows,
            "There are no events.",
        )
    }
}
