"""A bandwidth matrix gives the same result however a person or a spreadsheet wrote it."""

import pytest

from kvstore.errors import ParameterError
from kvstore.server.measure.matrix import read_speeds

CLEAN = [[0, 1.5, 20], [1.5, 0, 3.25], [20, 3.25, 0]]
SAME = {
    "clean": "0,1.5,20\n1.5,0,3.25\n20,3.25,0\n",
    "slower direction": "9,1.5,20\n7,9,3.25\n20,4,9\n",
    "BOM and CRLF": "\ufeff0,1.5,20\r\n1.5,0,3.25\r\n20,3.25,0",
    "decimal commas": "sep=;\n0;1,5;20\n1,5;0;3,250\n20;3,25;0\n",
    "quoted decimal commas": '0,"1,5",20\n"1,5",0,"3,25"\n20,"3,25",0\n',
    "UTF-16 with tabs": "0\t1.5\t20\n1.5\t0\t3.25\n20\t3.25\t0\n".encode("utf-16"),
    "aligned": "  0   1.5   20\n1.5     0 3.25\n 20  3.25    0\n",
    "comments": "# measured with iperf, 2024\n0, 1.5, 20 # first\n1.5,\t0,\t3.25\n20,3.25,0\n",
    "margins": "Links,,,,\n,,,,\n,0,1.5,20,\n,1.5,0,3.25,\n   \n,20,3.25,0,\n,,,,\n",
    "names": "from/to;Köln;New York;n1\nKöln;0;1,5;20\nNew York;1,5;0;3,25\nn1;20;3,25;0\n".encode("cp1252"),
    "addresses": "10.0.0.1,0,1.5,20\n10.0.0.2,1.5,0,3.25\n10.0.0.3,20,3.25,0\n",
    "names in another order": ",C,A,B\nA,20,,1.5\nB,3.25,1.5,\nC,,20,3.25\n",
    "ranks": ",0,1,2\n0,0,1.5,20\n1,1.5,0,3.25\n2,20,3.25,0\n",
    "ranks above": "0,1,2\n0,1.5,20\n1.5,0,3.25\n20,3.25,0\n",
    "ranks and a triangle": ",0,1,2\n0,,1.5,20\n1,,,3.25\n2,,,\n",
    "empty diagonal": ",1.5,20\n1.5,,3.25\n20,3.25,\n",
    "marked diagonal": "-,1.5,20\n1.5,nan,3.25\n20,3.25,inf\n",
    "upper triangle, zeros": "0,1.5,20\n0,0,3.25\n0,0,0\n",
    "upper triangle": "0,1.5,20\n,0,3.25\n,,0\n",
    "upper triangle, no diagonal": ",1.5,20\n,,3.25\n,,\n",
    "lower triangle, short lines": "0\n1.5,0\n20,3.25,0\n",
    "lower triangle, no diagonal": ";;\n1,5;;\n20;3,25;\n",
    "named upper triangle": ",A,B,C\nA,,1.5,20\nB,,,3.25\nC,,,\n",
    "named lower triangle": ",A,B,C\nA,-,,\nB,1.5,-,\nC,20,3.25,-\n",
    "units in cells": "0,12 Mbit/s,20MB/s\n1.5,0,3.25\n20,3250 kB/s,0\n",
    "unit in the corner": "Mbit/s,A,B,C\nA,0,12,160\nB,12,0,26\nC,160,26,0\n",
    "thousands": 'kB/s\n0,"1,500","20,000.0"\n1500,0,3250\n20000,3250,0\n',
    "unit in a comment": "# bandwidth in Mbit/s\n0,12,160\n12,0,26\n160,26,0\n",
    "unit below": ",a,b,c\na,0,12,160\nb,12,0,26\nc,160,26,0\nAll values in Mbit/s,,,\n",
    "unit beside every row": "0,12,160,Mbps\n12,0,26,Mbps\n160,26,0,Mbps\n",
    "unit in the names": ",a (Mbps),b (Mbps),c (Mbps)\na,0,12,160\nb,12,0,26\nc,160,26,0\n",
    "iperf's unit": "KBytes/sec,a,b,c\na,0,1500,20000\nb,1500,0,3250\nc,20000,3250,0\n",
    "iperf's unit in cells": "0,12 Mbits/sec,20 MBytes/sec\n1.5,0,3.25\n20,3.25,0\n",
    "unit without a prefix": "bytes/s\n0,1.5e6,2e7\n1.5e6,0,3250000\n2e7,3250000,0\n",
    "a rate in a note, and a unit": "# 10 Gbit/s switch\n# MB/s\n0,1.5,20\n1.5,0,3.25\n20,3.25,0\n",
    "a size in a note": "# iperf with 100 MB\n0,1.5,20\n1.5,0,3.25\n20,3.25,0\n",
    "countries": ",GB,US,DE\nGB,0,1.5,20\nUS,1.5,0,3.25\nDE,20,3.25,0\n",
    "countries on one side": "GB,0,1.5,20\nUS,1.5,0,3.25\nDE,20,3.25,0\n",
    "triangle, names at the right": ",1.5,20,a\n,,3.25,b\n,,,c\n",
    "names at the right": "c,b,a,site\n20,1.5,0,a\n3.25,0,1.5,b\n0,3.25,20,c\n",
    "names below": "a,20,1.5,0\nb,3.25,0,1.5\nc,0,3.25,20\n,c,b,a\n",
    "names in the second column": "region,host,C,A,B\neu,a,20,0,1.5\neu,b,3.25,1.5,0\nus,c,0,20,3.25\n",
    "no cell in the corner": "c a b\na 20 0 1.5\nb 3.25 1.5 0\nc 0 20 3.25\n",
    "names that differ": ",to a,to b,to c\nfrom a,0,1.5,20\nfrom b,1.5,0,3.25\nfrom c,20,3.25,0\n",
    "Markdown": "| |a|b|c|\n|-|-|-|-|\n|a|0|1.5|20|\n|b|1.5|0|3.25|\n|c|20|3.25|0|\n",
    "any diagonal": "7,1.5,20\n2,0,3.25\n20,4,900\n",
}


def read(tmp_path, content):
    path = tmp_path / "links.csv"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return read_speeds(path).tolist()


@pytest.mark.parametrize("form", SAME)
def test_every_form_gives_the_clean_result(tmp_path, form):
    assert read(tmp_path, SAME[form]) == CLEAN


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("0,nan\n1,0\n", "line 1, column 2 is 'nan'"),
        ("0,1,2\n1,0,fast\n2,3,0\n", "line 2, column 3 is 'fast'"),
        ("0,1,2\n#DIV/0!,0,3\n2,3,0\n", "line 2, column 1 is '#DIV/0!'"),
        ("0,1,2\n1,0,\n2,3,0\n", "line 2, column 3 is empty"),
        ("0;1,500\n1,500;0\n", "line 1, column 2 is '1,500', allowed: 1500 or 1.500"),
        ("0,100M\n100M,0\n", "100Mbit/s or 100MB/s"),
        ("5\n5,5\n", "may or may not include the diagonal"),
        ("9,,,a\n3,9,,b\n2,4,9,c\n", "may or may not include the diagonal"),
        ("a (Gb),b (Gb)\n0,5\n5,0\n", "line 1 has 'Gb'"),
        (",1,2\n1,,3\n2,3,\n", "ranks or bandwidths"),
        ("0,0\n0,0\n", "no two workers"),
        ("0,1,2\n1,0,3\n", "2 rows and 3 columns"),
        (",A,B,Total\nA,0,1,1\nB,1,0,1\nTotal,1,1,2\n", "'Total' is not a worker"),
        (",A,B\nA,0,1\nB,1,0\nTotal,1,1\n", "line 4: the row 'Total' is not a worker"),
        (b"PK\x03\x04", "save the sheet as CSV"),
        ("", "no numbers"),
        ("Mbit/s or MB/s\n0,5\n5,0\n", "several units, MB/s and Mbit/s"),
        ("# Mbit/s\n0,5\n5,0\nin MB/s\n", "several units, MB/s and Mbit/s"),
        ("megabits per second\n0,5\n5,0\n", "line 1 has 'megabits per second', which leaves the unit"),
        ("0,5\n5,0\n# in Gb\n", "line 3 has 'Gb'"),
        ("Mo/s\n0,5\n5,0\n", "line 1 has 'Mo/s'"),
        ("MBPS\n0,5\n5,0\n", "line 1 has 'MBPS'"),
        ("GB/h\n0,5\n5,0\n", "line 1 has 'GB/h'"),
        ("Our 10 Gbit/s network\n0,5\n5,0\n", "line 1 has '10 Gbit/s'"),
        ("MB/s\n0,5\n40,0 # Mbit/s\n", "line 3 has 'Mbit/s'"),
        ("src,dst,MB/s\n0,1,100\n0,2,10\n1,2,50\n", "lines 2 to 4 look like a list of links"),
        ("1,2,100\n2,3,10\n3,1,50\n", "lines 1 to 3 look like a list of links"),
        ("from,to,speed\n101,102,100\n101,103,10\n102,103,50\n", "lines 2 to 4 look like a list of links"),
        ("c,b,a\n30,50,0\n20,0,50\n0,20,30\n", "lines 2 to 4 each have one 0 or empty cell, but not on the diagonal"),
        (
            ",b,a,d\na,5,9,3\nb,9,5,2\nc,2,3,9\n",
            "line 2 is named 'a', but the column at the same position is named 'b'",
        ),
        (",a,b,c\na,0,5,\nb,5,0,\nc,,,\n", "line 4 has no bandwidths"),
        ("0,5,n/a\n5,0,n/a\nn/a,n/a,n/a\n", "line 3 has no bandwidths"),
        ("0,5,~3\n5,0,~2\n~3,~2,-\n", "line 1, column 3 is '~3'"),
    ],
)
def test_what_is_ambiguous_or_wrong_is_refused_with_its_place(tmp_path, content, text):
    with pytest.raises(ParameterError, match=text):
        read(tmp_path, content)
