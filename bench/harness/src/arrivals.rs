//! Computes when each request is due.
//!
//! The whole schedule is fixed before the run starts. As with the clients of a real service, a request never waits for
//! an earlier one to finish.

use std::{path::PathBuf, str::FromStr, time::Duration};

use anyhow::{Context, Result, ensure};
use glimpse_base::random::Random;

/// Maximum number of requests in one run. The whole schedule is held in memory.
const MAX_REQUESTS: f64 = 10e6;

/// The arrival pattern of requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Arrivals {
    /// Requests arrive independently, at random times.
    Poisson,
    /// Requests arrive in simultaneous groups, at regular intervals.
    Burst,
    /// Requests arrive at the times listed in a file.
    Trace(PathBuf),
}

impl FromStr for Arrivals {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            None if text == "poisson" => Ok(Self::Poisson),
            None if text == "burst" => Ok(Self::Burst),
            Some(("trace", file)) if !file.is_empty() => Ok(Self::Trace(file.into())),
            _ => Err("expected \"poisson\", \"burst\" or \"trace:FILE\"".to_owned()),
        }
    }
}

impl std::fmt::Display for Arrivals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Poisson => f.write_str("poisson"),
            Self::Burst => f.write_str("burst"),
            Self::Trace(file) => write!(f, "trace:{}", file.display()),
        }
    }
}

/// The request rate and the duration of a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ArrivalRate {
    /// Average number of requests per second.
    pub(crate) rate: f64,
    /// Number of requests in each burst.
    pub(crate) burst: u32,
    pub(crate) duration: Duration,
}

/// One scheduled request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Arrival {
    /// When the request is due, relative to the start of the run.
    pub(crate) due: Duration,
    /// Index of the request's burst. A request that arrives alone counts as its own burst.
    pub(crate) burst: u32,
}

impl Arrivals {
    /// Generates all arrivals of a run, in time order.
    pub(crate) fn generate(
        &self,
        pace: &ArrivalRate,
        numbers: &mut Random,
    ) -> Result<Vec<Arrival>> {
        let seconds = pace.duration.as_secs_f64();
        if !matches!(self, Self::Trace(_)) {
            ensure!(
                pace.rate > 0.0 && pace.rate * seconds <= MAX_REQUESTS,
                "a run needs 1 to {MAX_REQUESTS} requests; {} per second for {seconds} s is outside that range",
                pace.rate
            );
        }
        let mut all = Vec::new();
        match self {
            Self::Poisson => {
                let mut at = 0.0;
                loop {
                    at -= (1.0 - random_fraction(numbers)).ln() / pace.rate;
                    if at >= seconds {
                        break;
                    }
                    all.push(at);
                }
            }
            Self::Burst => {
                let apart = f64::from(pace.burst) / pace.rate;
                let bursts = (0_u32..).map(|number| f64::from(number) * apart);
                for at in bursts.take_while(|at| *at < seconds) {
                    all.extend(std::iter::repeat_n(at, pace.burst as usize));
                }
            }
            Self::Trace(file) => {
                let text = glimpse_base::text::read_at_most(file, 1 << 30)
                    .with_context(|| format!("reading {}", file.display()))?;
                all = parse_trace(&text).with_context(|| file.display().to_string())?;
                all.retain(|at| *at < seconds);
            }
        }
        ensure!(
            !all.is_empty(),
            "no request is scheduled within {seconds} s"
        );
        let mut burst = 0;
        let mut last = all[0];
        let mut arrivals = Vec::with_capacity(all.len());
        for at in all {
            burst += u32::from(at != last);
            last = at;
            let due = Duration::from_secs_f64(at);
            arrivals.push(Arrival { due, burst });
        }
        Ok(arrivals)
    }
}

/// Parses a trace with one time in seconds per line. `#` starts a comment.
fn parse_trace(text: &str) -> Result<Vec<f64>> {
    let mut all = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            continue;
        }
        let at: Option<f64> = line.parse().ok();
        let at = at.filter(|at| at.is_finite() && *at >= 0.0);
        all.push(at.with_context(|| format!("line {}: {line:?} is not a valid time", number + 1))?);
        ensure!(
            all.len() as f64 <= MAX_REQUESTS,
            "more than {MAX_REQUESTS} requests"
        );
    }
    all.sort_by(f64::total_cmp);
    Ok(all)
}

/// Returns a random number that is at least 0 and less than 1.
pub(crate) fn random_fraction(numbers: &mut Random) -> f64 {
    (numbers.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrival_rate(rate: f64, burst: u32, seconds: u64) -> ArrivalRate {
        let duration = Duration::from_secs(seconds);
        ArrivalRate {
            rate,
            burst,
            duration,
        }
    }

    #[test]
    fn poisson_arrivals_have_expected_distribution() {
        let draw = |seed| {
            Arrivals::Poisson.generate(&arrival_rate(1000.0, 1, 100), &mut Random::new(seed))
        };
        let all = draw(1).unwrap();
        // The expected count is 100,000, with a standard deviation of 316.
        assert!((98_000..102_000).contains(&all.len()), "{}", all.len());
        // The expected fraction of gaps longer than the mean is 1/e.
        let long = all
            .windows(2)
            .filter(|two| two[1].due - two[0].due > Duration::from_millis(1));
        let share = long.count() as f64 / all.len() as f64;
        assert!((share - 0.368).abs() < 0.01, "{share}");
        assert_eq!(all, draw(1).unwrap());
        assert_ne!(all, draw(2).unwrap());
    }

    #[test]
    fn bursts_are_evenly_spaced() {
        let all = Arrivals::Burst
            .generate(&arrival_rate(8.0, 16, 5), &mut Random::new(1))
            .unwrap();
        let times: Vec<(u64, u32)> = all.iter().map(|a| (a.due.as_secs(), a.burst)).collect();
        let expected = [(0, 0), (2, 1), (4, 2)];
        assert_eq!(times, expected.map(|burst| [burst; 16]).concat());
    }

    #[test]
    fn arrival_trace_parses_as_seconds() {
        assert_eq!(
            parse_trace("# when\n0.5\n\n0.25 # first\n").unwrap(),
            [0.25, 0.5]
        );
        let error = parse_trace("1\nsoon\n").unwrap_err().to_string();
        assert_eq!(error, "line 2: \"soon\" is not a valid time");
        assert!(parse_trace("-1").is_err());
        assert!("trace:".parse::<Arrivals>().is_err());
    }
}
