package main

import (
	"context"
	"fmt"
	"strings"
)

const completionUsage = `Usage:

  keelson completion bash    in ~/.bashrc: source <(keelson completion bash)
  keelson completion zsh     in ~/.zshrc, after compinit: source <(keelson completion zsh)
  keelson completion fish    in ~/.config/fish/config.fish: keelson completion fish | source

Print a script that makes the shell complete commands and flags.
`

// A shellScript is the completion script of one shell. The script matches the words before the cursor, each followed by a space,
// against one rule for each command. It offers the flags if the current word begins with a dash, else the subcommands, else files.
type shellScript struct {
	// rule is a format. Its arguments are the command and a space, its subcommands, and its flags.
	head, rule, tail string
}

const shellRule = "\t'%[1]s') offers='%[2]s' flags='%[3]s' ;;\n\t'%[1]s'*) flags='%[3]s' ;;\n"

var shellScripts = map[string]shellScript{
	"bash": {`_keelson() {
	local i before='' offers='' flags='' word=${COMP_WORDS[COMP_CWORD]}
	for ((i = 1; i < COMP_CWORD; i++)); do before+="${COMP_WORDS[i]} "; done
	case $before in
`, shellRule, `	esac
	if [[ $word == -* ]]; then offers=$flags; fi
	COMPREPLY=($(compgen -W "$offers" -- "$word"))
}
complete -o default -F _keelson keelson
`},
	"zsh": {`#compdef keelson
_keelson() {
	local i before='' offers='' flags=''
	for ((i = 2; i < CURRENT; i++)); do before+="${words[i]} "; done
	case $before in
`, shellRule, `	esac
	if [[ $PREFIX == -* ]]; then offers=$flags; fi
	compadd -- ${=offers} || { compset -P '--*='; _files }
}
if [[ $funcstack[1] == _keelson ]]; then _keelson; else compdef _keelson keelson; fi
`},
	"fish": {`function __keelson_words
	set -l before ''
	set -l offers
	set -l flags
	for word in (commandline -opc)[2..]; set before "$before$word "; end
	switch $before
`, "\tcase '%[1]s'; set offers %[2]s; set flags %[3]s\n\tcase '%[1]s*'; set flags %[3]s\n", `	end
	if string match -qr -- '^-[^=]*$' (commandline -ct); set offers $flags; end
	string join -- \n $offers
end
complete -c keelson -f -n '__keelson_words | string length -q' -a '(__keelson_words)'
`},
}

func (p *program) completion(ctx context.Context, args []string) error {
	rest, err := p.flags(completionUsage).parse(args)
	if err != nil {
		return err
	}
	script, ok := shellScripts[strings.Join(rest, " ")]
	if !ok {
		return usageError("name one shell: bash, zsh or fish")
	}
	_, err = fmt.Fprint(p.stdout, script.head, script.rules(ctx, ""), script.tail)
	return err
}

// rules returns the rules for a command. Those for its subcommands come first, because the first match counts.
func (s shellScript) rules(ctx context.Context, name string) (text string) {
	subcommands, flags := vocabulary(ctx, name)
	words := strings.TrimLeft(name+" ", " ")
	for _, sub := range subcommands {
		text += s.rules(ctx, words+sub)
	}
	if name == "help" {
		subcommands, _ = vocabulary(ctx, "")
	}
	return text + fmt.Sprintf(s.rule, words, strings.Join(subcommands, " "), strings.Join(flags, " "))
}
