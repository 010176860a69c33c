
_quarry_with_paths() {
    local found
    if ! found=$("${1/#\~/$HOME}" completions --line="${COMP_LINE:0:COMP_POINT}" 2>/dev/null); then
        _quarry "$@"
        return
    fi
    COMPREPLY=()
    [[ -z $found ]] || mapfile -t COMPREPLY <<<"$found"
    # Bash usually starts a new word after the colon of a URL.
    [[ $2 == quarry:* ]] || COMPREPLY=("${COMPREPLY[@]#quarry:}")
    compopt -o filenames +o default +o bashdefault 2>/dev/null
    [[ $found != */ ]] || compopt -o nospace 2>/dev/null
    return 0
}

complete -F _quarry_with_paths -o bashdefault -o default quarry
