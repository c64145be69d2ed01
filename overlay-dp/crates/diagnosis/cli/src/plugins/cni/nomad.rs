//! Names for Nomad's allocations. Each is a task of a service that is named after its job.
//!
//! A dot separates job, namespace and group, so none of them may contain one. Text that doesn't fit
//! gets a derived name, whose hash keeps it apart from similar ones.

use overlay_core::model::Name;

use super::config::Args;

/// The namespace that names omit.
const DEFAULT_NAMESPACE: &str = "default";
/// What Nomad appends to the id of a periodic or parameterized job for each run.
const RUN_MARKERS: [&str; 2] = ["/periodic-", "/dispatch-"];
/// How much of an allocation's id Nomad shows.
const SHORT_ID: usize = 8;
/// How much of the group's name is in an allocation's name.
const SHORT_GROUP: usize = 24;

/// An allocation's names.
#[derive(Debug)]
pub struct Allocation {
    /// `JOB`, or `JOB.NAMESPACE`.
    pub service: Name,
    /// `SERVICE.GROUP.ID`
    pub name: Name,
    /// `GROUP.JOB.NAMESPACE`, which the allocations of a group share, if that is a valid name.
    pub group: Option<Name>,
}

impl Allocation {
    /// Returns `None` unless Nomad has named the job and its namespace.
    pub fn of(args: &Args, id: &str) -> Option<Allocation> {
        let job = parent(args.get("NOMAD_JOB_ID")?);
        let namespace = args.get("NOMAD_NAMESPACE")?;
        // Nomad omits arguments that contain a semicolon.
        let group = label(args.get("NOMAD_GROUP_NAME").unwrap_or("group"));
        let qualified = qualified(job, namespace);
        let service = match namespace {
            DEFAULT_NAMESPACE => label(job),
            _ => qualified.clone(),
        };
        let id = id.chars().filter(char::is_ascii_alphanumeric);
        let id: String = id.take(SHORT_ID).collect();
        let suffix = format!(".{:.SHORT_GROUP$}.{id}", &*group);
        Some(Allocation {
            name: service.with_suffix(&suffix).ok()?,
            // With two labels, it could be another job's service.
            group: (format!("{group}.{qualified}").parse().ok())
                .filter(|_| qualified.contains('.')),
            service,
        })
    }
}

/// The job that a run belongs to. A policy can't name a run, whose id changes each time.
fn parent(job: &str) -> &str {
    let is_run = |(_, run): &(&str, &str)| {
        run.starts_with(|c: char| c.is_ascii_digit())
            && run.chars().all(|c| c.is_ascii_hexdigit() || c == '-')
    };
    let mut splits = RUN_MARKERS.iter().filter_map(|it| job.rsplit_once(it));
    splits.find(is_run).map_or(job, |(parent, _)| parent)
}

/// `JOB.NAMESPACE`, or a name that is derived from both.
fn qualified(job: &str, namespace: &str) -> Name {
    // Names ignore case, but Nomad doesn't. `tasks.NAME` stands for the tasks of the service `NAME`.
    let is_ambiguous =
        namespace.contains(|c: char| c.is_ascii_uppercase()) || job.eq_ignore_ascii_case("tasks");
    let plain = format!("{}.{}", label(job), label(namespace)).parse().ok();
    // No job's id has a NUL, so no job of the default namespace has this text.
    let derived = || Name::derived_from(format!("{job}\0{namespace}").as_bytes());
    plain.filter(|_| !is_ambiguous).unwrap_or_else(derived)
}

/// The text as a name without dots.
fn label(text: &str) -> Name {
    let plain = text.parse().ok().filter(|_| !text.contains('.'));
    plain.unwrap_or_else(|| Name::derived_from(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use overlay_core::model::check_new_name;

    use super::*;

    fn of(job: &str, namespace: &str, group: &str) -> Allocation {
        let args =
            format!("NOMAD_JOB_ID={job};NOMAD_NAMESPACE={namespace};NOMAD_GROUP_NAME={group}");
        let id = "5456bd7a-9fc0-c0dd-6131-cbee77f57577";
        Allocation::of(&Args::parse(&args).unwrap(), id).unwrap()
    }

    #[test]
    fn allocations_are_named_by_job_and_group() {
        for (job, namespace, names) in [
            ("shop", "default", "shop shop.db.5456bd7a db.shop.default"),
            (
                "shop",
                "prod",
                "shop.prod shop.prod.db.5456bd7a db.shop.prod",
            ),
            (
                "dump/periodic-1700000000",
                "default",
                "dump dump.db.5456bd7a db.dump.default",
            ),
            (
                "mail/dispatch-1700000000-0a1b2c3d",
                "x",
                "mail.x mail.x.db.5456bd7a db.mail.x",
            ),
        ] {
            let it = of(job, namespace, "db");
            assert_eq!(
                format!("{} {} {}", it.service, it.name, it.group.unwrap()),
                names
            );
        }
        let no_namespace = Args::parse("NOMAD_JOB_ID=shop").unwrap();
        assert!(Allocation::of(&no_namespace, "1").is_none());
    }

    #[test]
    fn any_job_in_any_namespace_gets_valid_names_of_its_own() {
        let (long, longer) = ("j".repeat(63), "j".repeat(200));
        let jobs = [
            "web",
            "web.prod",
            "web-prod",
            "web/prod",
            "web/periodic-x",
            "/periodic-1",
            "prod",
            "tasks",
            "_",
            ".",
            "東京",
            "a=b",
            &long,
            &longer,
        ];
        let mut services = Vec::new();
        for namespace in [
            "default", "Default", "prod", "Prod", "web", "-", &long, &longer,
        ] {
            for job in jobs {
                let it = of(job, namespace, job);
                for name in [&it.service, &it.name].into_iter().chain(&it.group) {
                    assert_eq!(check_new_name(name), Ok(()), "{job} in {namespace}");
                }
                assert!(it.name.ends_with(".5456bd7a"), "{}", it.name);
                assert!(!it.service.starts_with("tasks."), "{}", it.service);
                assert!(!services.contains(&it.service), "{}", it.service);
                services.push(it.service);
            }
        }
    }
}
