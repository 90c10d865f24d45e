"""Types of the replicated state: its rows, the commands that change them, and the results of commands.

Most describe maps that are stored as msgpack unchanged; images have their own encoding
(`raftreg.state.encoding.image_rows`). `raftreg.state.commands.validate` checks commands at run time. Rows need no
check, since only apply writes them. Times are microseconds since 1970.
"""

from raftreg.model.commands import *
from raftreg.model.copies import *
from raftreg.model.images import *
from raftreg.state.schema.commands import *
from raftreg.state.schema.distribution import *
from raftreg.state.schema.outcomes import *
from raftreg.state.schema.rows import *
from raftreg.state.schema.servers import *
