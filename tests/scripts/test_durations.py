"""The summary that `.ci/run` prints of its stages and of pytest's JUnit XML reports."""

import sys

from scripts.tools import durations

QUICK = """<testsuites><testsuite>
<testcase classname="tests.server.test_a" name="test_one[0.5]" time="2.0"/>
<testcase classname="tests.test_b" name="test_two" time="1.0"/>
<testcase classname="" name="tests.test_broken" time="0.0"><error/></testcase>
</testsuite></testsuites>"""
SLOW = """<testsuites><testsuite>
<testcase classname="tests.server.test_a.TestClass" name="test_three" time="30.0"/>
<testcase classname="tests.server.test_c" name="test_four" time="31.0"><failure/></testcase>
</testsuite></testsuites>"""
SUMMARY = """
 seconds  start  stage
      70      5  slow
       4     10  quick

 seconds  tests  folder, without its subfolders
      63      3  tests/server
       1      2  tests

 seconds  tests  file
      32      2  tests/server/test_a.py
      31      1  tests/server/test_c.py
      64      5  all files
"""


def test_the_summary_adds_up_the_tests_of_all_stages(tmp_path, monkeypatch, capsys):
    (tmp_path / "stages.tsv").write_text("quick\t10\t14\nslow\t5\t75\n")
    for stage, report in {"quick": QUICK, "slow": SLOW}.items():
        (tmp_path / stage).mkdir()
        (tmp_path / stage / f"{stage}.xml").write_text(report)
    monkeypatch.setattr(sys, "argv", ["durations.py", str(tmp_path), "--top", "2"])

    durations.main()

    assert capsys.readouterr().out == SUMMARY
