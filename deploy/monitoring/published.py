"""Check which queries of Consul's and Envoy's published dashboards return data.

usage: python3 published.py http://localhost:9090

It prints a line for each query in published.txt, and exits with 1 if a query that applies to Rostra returns no data.
Data means a number other than NaN in the last hour. Some queries need an event first, such as a 5xx response.
"""

import json
import sys
from collections import Counter
from pathlib import Path
from urllib.parse import quote
from urllib.request import urlopen


def main(prometheus: str) -> int:
    counts = Counter[str]()
    for line in Path(__file__).with_suffix(".txt").read_text().splitlines():
        if line.startswith("["):
            print(line)
        elif line and not line.startswith("#"):
            if " -- " in line:
                verdict = "no meaning"
            elif has_data(prometheus, *line.split()):
                verdict = "data"
            else:
                verdict = "NO DATA"
            counts[verdict] += 1
            print(f"  {verdict:<11}{line}")
    print(", ".join(f"{verdict}: {count}" for verdict, count in counts.items()))
    return int("NO DATA" in counts)


def has_data(prometheus: str, metric: str, *labels: str) -> bool:
    chosen = ",".join(f'{name}=~"{value or ".+"}"' for name, _, value in (one.partition("=") for one in labels))
    question = f"count(max_over_time({metric}{{{chosen}}}[1h]) >= 0)"
    with urlopen(f"{prometheus}/api/v1/query?query={quote(question)}", timeout=60) as answer:  # noqa: S310
        return bool(json.load(answer)["data"]["result"])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]) if len(sys.argv) == 2 else __doc__)
