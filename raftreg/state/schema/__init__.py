"""Types of the replicated state: its rows, the commands that change them, and the results of commands.

They describe plain msgpack maps; only images are converted (`image_rows`). `commands.validate` checks that a
command has its type; rows have theirs because apply alone writes them. Times are microseconds since 1970.
"""

from raftreg.model.copies import *
from raftreg.model.images import *
from raftreg.state.schema.commands import *
from raftreg.state.schema.distribution import *
from raftreg.state.schema.outcomes import *
from raftreg.state.schema.rows import *
from raftreg.state.schema.servers import *
