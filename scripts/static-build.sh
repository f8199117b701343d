# shellcheck shell=sh
# Source this file to make cargo link statically on Linux, because the images contain nothing but one binary.
#
# The host is named as the target, although nothing is cross-compiled. Otherwise the flag would also apply to procedural
# macros, which can't be static. As a result, the binaries are in target/$CARGO_BUILD_TARGET/PROFILE.
CARGO_BUILD_TARGET=$(rustc --print host-tuple)
export CARGO_BUILD_TARGET
export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUSTFLAGS="-C target-feature=+crt-static"
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS="$CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUSTFLAGS"
