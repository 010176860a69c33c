_quarry() {
    local found
    if ! found=$(${~words[1]} completions --line="${words[1,CURRENT]}" 2>/dev/null); then
        _quarry_flags "$@"
        return
    fi
    local -a candidates=(${(f)found})
    compadd -S '' -- ${(M)candidates:#*/}
    compadd -- ${candidates:#*/}
}
