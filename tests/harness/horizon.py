"""The unmodified Horizon on loopback, and a user's actions on its page of images."""

import contextlib
import secrets

from playwright.async_api import expect

from chaos.cluster.processes import Process
from ops.dev import setup

# The first start compiles the style sheets, which takes minutes on a busy machine.
START_MAX_S = 900
ACTION_MAX_MS = 90_000

_SETTINGS = """
from openstack_dashboard.settings import *

DEBUG = False
ALLOWED_HOSTS = ["*"]
AVAILABLE_THEMES = [theme for theme in AVAILABLE_THEMES if theme[0] == DEFAULT_THEME]
SELECTABLE_THEMES = AVAILABLE_THEMES
COMPRESS_OFFLINE = True
CACHES["default"] = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
MIDDLEWARE += ("whitenoise.middleware.WhiteNoiseMiddleware",)
"""
_SERVE = """
import pathlib, re, sys

import django, waitress
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application

django.setup()
if not any(pathlib.Path(settings.STATIC_ROOT).glob("*/manifest.json")):
    call_command("collectstatic", "--no-input")
    call_command("compress")
horizon = get_wsgi_application()

def merge_slashes(environ, start_response):  # Horizon relies on its web server for this
    return horizon(environ | {"PATH_INFO": re.sub("/+", "/", environ["PATH_INFO"])}, start_response)

waitress.serve(merge_slashes, listen=sys.argv[1])
"""


@contextlib.contextmanager
def serve_horizon(directory, address, **settings):
    """Run Horizon at HOST:PORT with these Django settings. Later runs in `directory` reuse its compiled files."""
    directory.mkdir(exist_ok=True)
    static = str(directory / "static")
    settings |= {"STATIC_ROOT": static, "COMPRESS_ROOT": static, "SECRET_KEY": secrets.token_hex()}
    assignments = "".join(f"{name} = {value!r}\n" for name, value in settings.items())
    (directory / "cloud_settings.py").write_text(_SETTINGS + assignments)
    command = [str(setup.HORIZON.python), "-c", _SERVE, address]
    process = Process("horizon", command, log=directory / "log", cwd=directory)
    # A CA bundle in the environment would override OPENSTACK_SSL_CACERT.
    process.start({"DJANGO_SETTINGS_MODULE": "cloud_settings", "REQUESTS_CA_BUNDLE": "", "CURL_CA_BUNDLE": ""})
    try:
        process.wait_listening(address, START_MAX_S)
        yield
    finally:
        process.stop()


class ImagesPage:
    """Horizon's page of images in a browser tab. Actions that submit a dialog return Horizon's message."""

    def __init__(self, page, origin):
        page.set_default_timeout(ACTION_MAX_MS)
        self._page = page
        self._url = f"{origin}/project/images"
        self._dialog = page.locator(".modal-content:visible")

    async def log_in(self, user, password):
        await self._page.goto(self._url)
        await self._page.get_by_label("User Name").fill(user)
        await self._page.locator("input[name=password]").fill(password)
        await self._page.get_by_role("button", name="Sign In").click()
        await self._page.wait_for_url(self._url)

    async def list_names(self):
        """Return the names in a list that is not empty."""
        await self._page.goto(self._url)
        links = self._page.locator("table a[href*='OS::Glance::Image']")
        await links.first.wait_for()
        return sorted(name.strip() for name in await links.all_inner_texts())

    async def upload(self, name, raw_file):
        await self._page.goto(self._url)
        await self._page.get_by_role("button", name="Create Image").click()
        await self._dialog.get_by_label("Image Name").fill(name)
        await self._page.locator("input[type=file]").last.set_input_files(raw_file)
        await self._dialog.locator("select[name=format]").select_option(label="Raw")
        return await self.submit("Create Image")

    async def open_editor(self, name):
        """Open *Edit Image*, and wait until it shows the image's properties."""
        await self.choose(name, "Edit Image")
        await expect(self._dialog.get_by_label("Image Name")).to_have_value(name, timeout=ACTION_MAX_MS)
        await self._dialog.get_by_title("stores", exact=True).wait_for(state="attached")

    async def enter_name(self, name):
        await self._dialog.get_by_label("Image Name").fill(name)

    async def add_defined_property(self, title, key, value):
        """Pick a property from the metadata definitions by its title, and enter its value."""
        await self._dialog.locator(".nav").get_by_text("Metadata").click()
        await self._dialog.locator("input[ng-model$='filterText.available']").fill(title)
        await self._dialog.locator("li.level-0:visible").click()  # expands the namespace
        await self._dialog.locator("li:has(.leaf):visible", has_text=title).locator(".btn").click()
        await self._dialog.locator("li:visible", has_text=key).locator("input:visible").fill(value)

    async def choose(self, name, action):
        """Choose an action from the menu of an image."""
        await self._page.goto(self._url)
        row = self._page.get_by_role("row").filter(has=self._page.get_by_role("link", name=name, exact=True))
        await row.locator("[uib-dropdown-toggle]").click()
        await row.get_by_text(action).click()

    async def submit(self, button):
        await self._dialog.get_by_role("button", name=button).click()
        return await self.read_message()

    async def read_message(self):
        return await self._page.locator("toast").locator(".alert-success, .alert-danger").first.inner_text()
