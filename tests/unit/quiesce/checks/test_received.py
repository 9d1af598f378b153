"""Which differences between the calls that tools have received count against a restore."""

import pytest

from quiesce.checks.drill.received import ReceivedCall, received_difference


def run(items):
    return frozenset(
        ReceivedCall("POST shop/add", item.encode(), f"0.{number}")
        for number, item in enumerate(items.split())
    )


@pytest.mark.parametrize(
    ("restored", "ran_again", "words"),
    [
        ("salt tea", False, ""),
        ("tea", False, "shop/add salt is 0, not 1"),
        ("tea salt egg", False, "shop/add egg is 1, not 0"),
        ("tea tea salt", False, "shop/add tea is 2, not 1"),
        ("tea tea salt", True, ""),
        ("tea tea", True, "shop/add salt is 0, not 1"),
        ("tea egg salt", True, "shop/add egg is 1, not 0"),
    ],
)
def test_a_missing_new_or_repeated_call_is_named(restored, ran_again, words):
    found = received_difference(run(restored), [run("tea salt")], ran_again=ran_again)
    assert found.endswith(words) if words else not found


def test_an_endpoint_that_varies_by_itself_hides_no_other():
    paid = {ReceivedCall("POST shop/pay", b"", "0.9")}
    undisturbed = [run("id-1") | paid, run("id-2") | paid]
    assert not received_difference(run("id-3") | paid, undisturbed, ran_again=False)
    assert "shop/pay" in received_difference(run("id-3"), undisturbed, ran_again=False)


def test_an_id_in_a_body_hides_neither_its_other_fields_nor_a_missing_call():
    undisturbed = [run(f'{{"id":{n},"item":"tea"}}') for n in (1, 2)]
    assert not received_difference(run('{"id":3,"item":"tea"}'), undisturbed, ran_again=False)
    lost = received_difference(run('{"id":3,"item":"LOST"}'), undisturbed, ran_again=False)
    assert 'shop/add item="LOST" is 1, not 0' in lost
    assert received_difference(run(""), undisturbed, ran_again=False)


def test_a_new_path_counts_only_if_the_undisturbed_runs_agree_on_theirs():
    one, other, restored = (frozenset({ReceivedCall(f"GET shop/{n}", b"", "0.1")}) for n in "abc")
    assert not received_difference(restored, [one, other], ran_again=False)
    assert "shop/c" in received_difference(restored | one, [one, one], ran_again=False)
