"""Records that several parts of the gateway share: rows of its tables, commands to the registry, and its responses.

Most are TypedDicts: such a row is used as it was decoded, without a conversion. Times are in microseconds since 1970,
unless their name has another unit. A key that is `NotRequired` is absent in some rows. `zonegw.database.schema` says
which table has which rows.
"""

from raftreg.model.copies import CopyRef as CopyRef
from raftreg.model.copies import DataOwner as DataOwner
from raftreg.model.copies import Place as Place
from raftreg.model.copies import Undeleted as Undeleted
from raftreg.model.images import *
from zonegw.records.cache import *
from zonegw.records.catalogue import *
from zonegw.records.changefeed import *
from zonegw.records.data import *
from zonegw.records.dedup import *
from zonegw.records.events import *
from zonegw.records.findings import *
from zonegw.records.images import *
from zonegw.records.progress import *
from zonegw.records.secrets import *
from zonegw.records.tokens import *
from zonegw.records.writes import *
