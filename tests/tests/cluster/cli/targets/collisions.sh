# shellcheck shell=bash
# Two sources never overwrite each other, also inside merged trees.
mkdir -p a/d/sub b/d/sub out linked
echo A >a/d/sub/f; echo B >b/d/sub/f; echo only >b/d/sub/g
quiet quarry put -r a b "$R"
quarry mkdir "$R/merged"
exits 1 'another source has the same destination' quarry put -r a/d b/d "$R/merged"
same "$(quarry cat "$R/merged/d/sub/f" "$R/merged/d/sub/g" | xargs)" 'A only'
for _ in 1 2; do
  exits 1 'another source has the same destination' quarry get -r "$R/a/d" "$R/b/d" out
  same "$(cat out/d/sub/f out/d/sub/g | xargs)" 'A only'
done
exits 1 'same destination' quarry get -r "$R/a/d/sub/f" "$R/b/d/sub/." out
exits 2 'same destination' quarry get "$R/*/d/sub/f" out
ln -s f linked/g
exits 1 'same destination' quarry get "$R/b/d/sub/*" linked

# The same source twice is no collision, and hard links between sources are preserved.
quiet quarry put -r a a "$R/merged"
ln a/d/sub/f a/second
quarry mkdir "$R/links"; mkdir links
quiet quarry put -r a/second a/d "$R/links"
quiet quarry get -r "quarry://$R/links/*" links
[ links/second -ef links/d/sub/f ]

# Habitual flags, and local names that are not local.
same "$(quarry put -fpv a/second "$R/v")" "'a/second' -> '$R/v'"
same "$(quarry get -av "$R/a" copy | wc -l)" 4
for name in user@host:dir s3://bucket/key \~/file; do
  exits 2 "$name" quarry get -r "$R/a" "$name"
  exits 2 "$name" quarry put "$name" "$R/x"
done

# The longest name fits, although the file has a temporary name first.
long=$(printf 'n%.0s' {1..255})
quiet quarry put a/second "$R/$long"
quiet quarry get "$R/$long" out
