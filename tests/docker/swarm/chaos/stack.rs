//! One version of a stack, and what an operator does with it.

use anyhow::{Result, ensure};
use overlay_lab::{Dockerd, IMAGE, http};
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::sentry::Sentry;
use crate::docker::bridge::connects;
use crate::docker::swarm::bed::{Bed, DRIVER, wait_slowly};

/// A stack of two services. `web` has its policies in `deploy.labels`, and `db` on its containers.
pub struct Stack {
    number: usize,
    /// What its tasks respond with.
    version: u32,
    replicas: usize,
    published: u16,
    target: u16,
    order: &'static str,
}

impl Stack {
    /// For each stack, a published port that its policies don't allow.
    pub const CLOSED_PORTS: [u16; 2] = [8199, 8299];

    pub fn random(number: usize, rng: &mut StdRng) -> Stack {
        Stack {
            number,
            version: rng.random(),
            replicas: rng.random_range(1..=3),
            published: Stack::CLOSED_PORTS[number] - rng.random_range(1..=2),
            target: rng.random_range(80..=81),
            order: if rng.random() {
                "start-first"
            } else {
                "stop-first"
            },
        }
    }

    pub fn deploy(&self, bed: &Bed, sentry: &Sentry) -> Result<()> {
        let Stack {
            number,
            version,
            replicas,
            published,
            target,
            order,
        } = self;
        let (probes, closed) = (sentry.dir.path().display(), Stack::CLOSED_PORTS[*number]);
        let [for_web, for_db] = ["web", "db"].map(Sentry::allowed);
        let text = format!(
            "version: '3.8'
x-task: &task {{image: {IMAGE}, init: true, volumes: ['{probes}:/probes']}}
x-deploy: &deploy
  restart_policy: {{delay: 1s}}
  update_config: &update {{order: {order}, parallelism: 0, monitor: 1s, failure_action: continue}}
  rollback_config: *update
services:
  web:
    <<: *task
    command: /bin/sh /probes/run web {target} {version}
    networks: [inner, outer]
    ports: ['{published}:{target}', '{closed}:99']
    deploy:
      <<: *deploy
      replicas: {replicas}
      labels:
        overlay-dp.policy.in: --from any --proto tcp --port 80-81
        overlay-dp.policy.db: --egress --to service:db
        overlay-dp.policy.out: --egress --to {for_web}
  db:
    <<: *task
    command: /bin/sh /probes/run db 80 {version}
    networks: [inner]
    labels: {{overlay-dp.policy.out: --egress --to {for_db}}}
    deploy: *deploy
networks:
  inner: {{driver: '{DRIVER}'}}
  outer: {{external: true}}
"
        );
        let file = Dockerd::dir(bed.lab, 1).join("stack.yml");
        std::fs::write(&file, text)?;
        submit(
            bed,
            &format!(
                "stack deploy --resolve-image never -c {} s{number}",
                file.display()
            ),
        )
    }

    /// Returns to this version from the next one.
    pub fn roll_back(&self, bed: &Bed) -> Result<()> {
        self.services()
            .iter()
            .try_for_each(|service| submit(bed, &format!("service rollback -d {service}")))
    }

    pub fn scale(&mut self, bed: &Bed) -> Result<()> {
        self.replicas = self.replicas % 3 + 1;
        submit(
            bed,
            &format!("service scale -d s{}_web={}", self.number, self.replicas),
        )
    }

    /// Returns as soon as Docker accepts a stack of the same name.
    pub fn remove(&self, bed: &Bed) -> Result<()> {
        wait_slowly("the stack is removed", || {
            bed.docker(1)
                .docker(&format!("stack rm s{}", self.number))?;
            Ok(!bed
                .docker(1)
                .docker("network ls")?
                .contains(&format!("s{}_inner", self.number)))
        })
    }

    /// Waits until Swarm has rolled this version out, and its services answer by name and by port.
    pub fn check(&self, bed: &Bed) -> Result<()> {
        let ([web, db], version) = (self.services(), self.version.to_string());
        wait_slowly(&format!("{web} and {db} answer"), || {
            let updates = bed
                .docker(1)
                .docker(&format!("service inspect {web} {db}"))?;
            ensure!(
                !updates.contains("\"updating\"") && !updates.contains("rollback_started"),
                "the update goes on"
            );
            let webs = [bed.tasks(1, &web)?, bed.tasks(2, &web)?];
            ensure!(
                webs.concat().len() == self.replicas,
                "{web} has the tasks {webs:?}"
            );
            for (number, webs) in (1..).zip(webs) {
                let to = (bed.lab.host(number).ip, self.published).into();
                ensure!(connects(&bed.outside.ns, to), "{to} does not answer");
                for _ in 0..2 * self.replicas {
                    ensure!(
                        http::get(&bed.outside.ns, &to.to_string(), "/")?
                            .ok()?
                            .trim()
                            == version
                    );
                }
                let to_web = bed
                    .tasks(number, "open")?
                    .into_iter()
                    .map(|task| (task, format!("{web}:{}", self.target)));
                for (task, name) in
                    to_web.chain(webs.into_iter().map(|task| (task, "db".to_owned())))
                {
                    let get =
                        format!("exec {task} /busybox timeout 3 /busybox wget -qO- http://{name}");
                    ensure!(
                        bed.docker(number).docker(&get)? == version,
                        "{name} is outdated"
                    );
                }
            }
            Ok(true)
        })
    }

    fn services(&self) -> [String; 2] {
        ["web", "db"].map(|name| format!("s{}_{name}", self.number))
    }
}

fn submit(bed: &Bed, command: &str) -> Result<()> {
    bed.docker(1).docker(command).map(drop)
}
