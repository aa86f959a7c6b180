"""When the launcher logs in, prompts and retries, on simulated time."""

import random

import pytest

from kvstore.server.launch.ssh.attempts import MAX_CONCURRENT_LOGINS, LoginFailure, LoginScheduler, cause_of

PROXY_CLOSED = [
    "kex_exchange_identification: Connection closed by remote host",
    "Connection closed by UNKNOWN port 65535",
]
HOSTS = [f"gpu{number}" for number in range(20)]


@pytest.mark.parametrize(
    ("errors", "cause"),
    [
        (["kex_exchange_identification: read: Connection reset by peer\r"], LoginFailure.DROPPED),
        (["ssh_exchange_identification: Connection closed by remote host"], LoginFailure.DROPPED),
        (["Welcome!", "Connection closed by 192.0.2.1 port 22"], LoginFailure.DROPPED),
        (["ssh: connect to host a port 22: Connection reset by peer"], LoginFailure.DROPPED),
        (["Connection timed out during banner exchange"], LoginFailure.DROPPED),
        (PROXY_CLOSED, LoginFailure.PROXY_CLOSED),
        (["me@a: Permission denied (publickey,password)."], LoginFailure.NEEDS_PROMPT),
        (["Permission denied, please try again.", "Connection closed by 192.0.2.1 port 22"], LoginFailure.NEEDS_PROMPT),
        (["me@jump: Permission denied (publickey).", *PROXY_CLOSED], LoginFailure.NEEDS_PROMPT),
        (["Host key verification failed.", *PROXY_CLOSED], LoginFailure.NEEDS_PROMPT),
        (
            ["Received disconnect from a port 22:2: Too many authentication failures", *PROXY_CLOSED],
            LoginFailure.REJECTED,
        ),
        (["ssh: Could not resolve hostname a: Name or service not known", *PROXY_CLOSED], LoginFailure.UNREACHABLE),
        (["ssh: connect to host a port 22: Connection refused"], LoginFailure.UNREACHABLE),
        (["stdio forwarding failed", *PROXY_CLOSED], LoginFailure.UNREACHABLE),
        (["/home/me/.ssh/config: line 3: Bad configuration option: prot"], LoginFailure.OTHER),
        ([], LoginFailure.OTHER),
    ],
)
def test_the_cause_is_read_from_the_words_of_ssh(errors, cause):
    assert cause_of(errors)[0] is cause


def log_in_to_all(logins, locked, order):
    """Finish the logins in random order. Return the hosts of the failed ones, and the most that ran at once."""
    waiting, running, failed, most = list(HOSTS), [], [], 0
    while waiting or running:
        for host in logins.start(waiting, 0.0, has_terminal=True):
            waiting.remove(host)
            running.append(host)
        assert sum(logins.attempts[host].prompts for host in running) <= 1
        most = max(most, len(running))
        host = running.pop(order.randrange(len(running)))
        if host in locked and not logins.attempts[host].prompts:
            assert logins.failed(host, LoginFailure.NEEDS_PROMPT, 0.0, has_terminal=True)
            failed.append(host)
            waiting.append(host)
        else:
            logins.logged_in(host)
            logins.joined(host)
    return failed, most


@pytest.mark.parametrize("seed", range(20))
def test_whichever_hosts_need_a_prompt_at_most_two_logins_fail_and_none_when_all_reconnect(seed):
    order, logins = random.Random(seed), LoginScheduler(60.0, 900.0)
    locked = order.sample(HOSTS, order.randint(1, len(HOSTS)))
    failed, _ = log_in_to_all(logins, locked, order)
    assert len(failed) == len(set(failed)) <= 2
    assert log_in_to_all(logins, locked, order)[0] == []


def test_if_all_hosts_need_a_prompt_one_login_fails():
    assert log_in_to_all(LoginScheduler(60.0, 900.0), HOSTS, random.Random(0)) == (["gpu0"], 1)


def test_hosts_that_needed_no_prompt_reconnect_in_parallel():
    logins = LoginScheduler(60.0, 900.0)
    assert [log_in_to_all(logins, [], random.Random(0)) for _ in range(2)] == [([], 2), ([], MAX_CONCURRENT_LOGINS)]


def times_of_attempts(logins, cause, has_terminal=False, start=0):
    times = []
    for tick in range(2 * start, 2 * (start + 2000)):
        if logins.start(["a"], tick / 2, has_terminal):
            times.append(tick / 2 - start)
            if not logins.failed("a", cause, tick / 2, has_terminal):
                return times
    raise AssertionError("it never gives up")


def test_a_dropped_login_is_retried_with_backoff_until_the_timeout():
    assert times_of_attempts(LoginScheduler(30.0, 900.0), LoginFailure.DROPPED) == [
        0,
        0.5,
        1.5,
        3.5,
        7.5,
        15.5,
        23.5,
        30,
    ]


@pytest.mark.parametrize("cause", [cause for cause in LoginFailure if not cause.is_drop])
def test_any_other_failure_of_a_first_login_is_final(cause):
    assert times_of_attempts(LoginScheduler(30.0, 900.0), cause) == [0]


def test_a_proxy_that_closes_without_a_word_gets_the_terminal_and_then_long_pauses():
    times = times_of_attempts(LoginScheduler(30.0, 900.0), LoginFailure.PROXY_CLOSED, has_terminal=True)
    assert times == [0, 0.5, 15.5, 30]


def test_no_other_host_is_tried_while_the_first_pauses():
    logins = LoginScheduler(30.0, 900.0)
    assert logins.start(HOSTS, 0.0, has_terminal=False) == ["gpu0"]
    assert logins.failed("gpu0", LoginFailure.PROXY_CLOSED, 0.0, has_terminal=False)
    assert [logins.start(HOSTS, now, has_terminal=False) for now in (1.0, 15.0)] == [[], ["gpu0"]]


def test_a_wrong_answer_to_a_prompt_is_final():
    assert len(times_of_attempts(LoginScheduler(30.0, 900.0), LoginFailure.NEEDS_PROMPT, has_terminal=True)) == 2


@pytest.mark.parametrize("cause", LoginFailure)
def test_a_reconnection_waits_for_a_reboot_but_repeats_no_denied_login(cause):
    logins = LoginScheduler(30.0, 900.0)
    logins.start(["a"], 0.0, has_terminal=False)
    logins.logged_in("a")
    logins.joined("a")
    last = times_of_attempts(logins, cause, start=5000)[-1]
    assert last == (0 if cause in (LoginFailure.NEEDS_PROMPT, LoginFailure.REJECTED) else 900)


def test_a_host_that_drops_every_connection_right_after_the_login_is_given_up():
    logins = LoginScheduler(30.0, 900.0)
    retries = []
    for now in (0.0, 20.0, 40.0):
        assert logins.start(["a"], now, has_terminal=False) == ["a"]
        logins.logged_in("a")
        retries.append(logins.failed("a", LoginFailure.DROPPED, now, has_terminal=False))
    assert retries == [True, True, False]


def test_waiting_for_its_turn_does_not_use_up_a_hosts_time():
    logins = LoginScheduler(30.0, 900.0)
    assert logins.start(["a", "b"], 0.0, has_terminal=False) == ["a"]
    logins.logged_in("a")
    assert logins.start(["b"], 100.0, has_terminal=False) == ["b"]
    assert logins.failed("b", LoginFailure.DROPPED, 101.0, has_terminal=False)
