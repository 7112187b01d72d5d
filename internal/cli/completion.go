package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/servecmd"
)

// cmdCompletion is "keelson completion".
var cmdCompletion = &command.Command{
	Name:    "completion",
	Brief:   "print shell completions",
	Summary: "Print a script that makes the shell complete commands and flags.",
	Examples: [2]string{
		"keelson completion bash > /etc/bash_completion.d/keelson",
		"keelson completion fish > ~/.config/fish/completions/keelson.fish",
	},
	Usage: []string{"SHELL"},
	Details: `To load it at each start of the shell, add a line:

  ~/.bashrc                    source <(keelson completion bash)
  ~/.zshrc, after compinit     source <(keelson completion zsh)
  ~/.config/fish/config.fish   keelson completion fish | source`,
	MaxArgs:   command.AnyNumber,
	Choices:   []string{"bash", "zsh", "fish"},
	NewRunner: func() command.Runner { return new(completionCommand) },
}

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

type completionCommand struct{}

func (completionCommand) Define(*command.Flags) {}

func (completionCommand) Run(_ context.Context, p *command.Program, args []string) error {
	script, ok := shellScripts[strings.Join(args, " ")]
	if !ok {
		return command.UsageError("name one shell: bash, zsh or fish")
	}
	_, err := fmt.Fprint(p.Stdout, script.head, script.rules("", servecmd.Serve), script.tail)
	return err
}

// rules returns the rules for a name, which has the flags of c. Those for its subcommands come first, because the first match counts.
func (s shellScript) rules(name string, c *command.Command) (text string) {
	for _, child := range children(name) {
		text += s.rules(child.Name, child)
	}
	return text + fmt.Sprintf(s.rule, strings.TrimLeft(name+" ", " "), strings.Join(wordsAfter(name), " "), strings.Join(longFlags(c), " "))
}
