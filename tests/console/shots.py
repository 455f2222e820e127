"""Takes screenshots of every page, light and dark, at 1440 and 375 pixels: `tests/console/shots DIRECTORY`."""

import sys
from contextlib import closing
from pathlib import Path

from browser import Browser
from pages import addresses
from remuda_testbed import Dev


def take(directory, cluster, browser):
    """Fills the cluster with varied sample data, and takes the screenshots."""
    cluster.run("run", "--pool", "default", "--job", "build-17", "--wait-clean", "--", "true")
    cluster.job("build-18", "sleep", "600")
    cluster.job("train-3", "true", selector="gpu=h100")
    cluster.run("worker", "maintenance", "default/w-4", "--reason", "new disk")
    tab = browser.tab(cluster.console)
    for width in (1440, 375):
        for dark in (False, True):
            tab.looks(width, 1000, dark=dark)
            for name, page in addresses(cluster).items():
                tab.go(page)
                file = directory / f"{name}-{width}-{'dark' if dark else 'light'}.png"
                file.write_bytes(tab.picture())
                print(file)


def main():
    directory = Path(sys.argv[1])
    directory.mkdir(parents=True, exist_ok=True)
    with Dev(replicas=3, workers=4) as cluster, closing(Browser("chromium", cluster.directory / "profile")) as browser:
        take(directory, cluster, browser)


main()
