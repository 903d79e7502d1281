"""Short for ``python perf/cliffs.py --case sends/64 --row 'group name'``: publishing to one topic and to 1,000."""

from harness.runner import add_number, forward, script_parser

if __name__ == "__main__":
    parser = script_parser(__doc__)
    add_number(parser, "--messages", 50_000, "scales the length of a run")
    options, others = parser.parse_known_args()
    scale = str(options.messages / parser.get_default("messages"))
    forward("cliffs.py", "--case", "sends/64", "--row", "group name", "--scale", scale, *others)
