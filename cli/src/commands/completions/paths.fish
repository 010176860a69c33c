
function __fish_quarry_find_paths
    set -l line (commandline --current-process --cut-at-cursor | string collect)
    set -g __fish_quarry_paths (quarry completions --line="$line" 2>/dev/null)
end

complete -c quarry -n __fish_quarry_find_paths -f -a '$__fish_quarry_paths'
