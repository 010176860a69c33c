"""The programs behind scripts/bench/peers.sh and scripts/bench/scale.sh."""
