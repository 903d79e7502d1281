from tests.support.real_fixtures import *  # noqa: F403 - pytest finds fixtures here
