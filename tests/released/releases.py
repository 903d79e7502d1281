"""The released commits. "Releases" in docs/development.md explains how to add one."""

from pathlib import Path

# The oldest release comes first. The programs of 0.4.0 and 0.5.0 both report their version as 0.4.0.dev0.
VERSIONS = {
    "3bc55f2": "0.1.0",
    "380d5272": "0.3.0",
    "24b7f1a7": "0.4.0",
    "991073b9": "0.5.0",
    "5c7896a0": "0.6.0",
    "fa555892": "0.7.0",
    "946fe9f2": "0.8.0",
    "2e01442d": "0.9.0",
    "a731fc87": "0.10.0",
    "b80be998": "0.11.0",
}
RELEASES = [Path(__file__).with_name(commit) for commit in VERSIONS]
LATEST = list(VERSIONS)[-1]


def short_version(commit: str) -> str:
    """The version by which tests name a release, such as "0.9"."""
    return VERSIONS[commit].removesuffix(".0")
