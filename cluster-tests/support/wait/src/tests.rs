use std::future::ready;

use super::*;

#[test]
fn pauses_double_up_to_a_maximum_unless_they_are_fixed() {
    let millis = |schedule: Schedule| schedule.take(7).map(|pause| pause.as_millis()).collect::<Vec<_>>();
    assert_eq!(millis(Schedule::backoff(LONG)), [1, 2, 4, 8, 16, 20, 20]);
    assert_eq!(millis(Schedule::fixed(LONG, FIRST_PAUSE)), [1; 7]);
}

#[tokio::test]
async fn a_check_is_repeated_until_it_succeeds() {
    let mut flags = [false, false, true].into_iter();
    eventually("a flag", || ready(flags.next().unwrap())).await;
    assert_eq!(flags.len(), 0);

    let mut options = [None, Some(1), Some(2)].into_iter();
    assert_eq!(eventually("an option", || ready(options.next().unwrap())).await, 1);

    let mut results = [Err(String::new()), Ok(1), Ok(2)].into_iter();
    assert_eq!(blocking::eventually("a result", || results.next().unwrap()), 1);
}

#[tokio::test]
async fn the_error_type_of_a_check_is_inferred() {
    let number = eventually("a number", || async {
        let number: u8 = "7".parse().ok().ok_or("not a number")?;
        if number > 0 { Ok(number) } else { Err("zero".into()) }
    });
    assert_eq!(number.await, 7);
}

#[tokio::test]
#[should_panic(expected = "waiting for: the port opens; last result: refused")]
async fn a_timeout_names_the_condition_and_the_error() {
    eventually_for(FIRST_PAUSE, "the port opens", || ready(Err::<(), _>("refused".into()))).await;
}

#[test]
#[should_panic(expected = "waiting for: the port opens; last result: false")]
fn a_blocking_timeout_names_the_condition() {
    blocking::eventually_for(FIRST_PAUSE, "the port opens", || false);
}

#[test]
fn a_timeout_can_return_the_last_error() {
    let mut checks = 0;
    let result: Result<(), _> = blocking::try_for(MAX_PAUSE, || {
        checks += 1;
        Err(checks.to_string())
    });
    assert_eq!(result, Err(checks.to_string()));
}

#[tokio::test(start_paused = true)]
async fn a_paused_clock_does_not_use_up_the_limit() {
    let start = tokio::time::Instant::now();
    eventually("the clock passes the limit", async || start.elapsed() > 2 * LONG).await;
}
