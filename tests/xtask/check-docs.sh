#!/bin/sh
# This is rustdoc with all of its lints, but without the pages that take most of its time. The option
# is unstable. Cargo must not see the variable, or it would run build scripts again.
RUSTC_BOOTSTRAP=1 exec rustdoc -Zunstable-options --check "$@"
