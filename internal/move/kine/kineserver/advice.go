package kineserver

import (
	"regexp"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/server/config"
)

// The server's advice names the flags of "keelson serve", and the kine command refuses most of those. The steps of a plan are spelled by
// settingFor, and the texts of conditions name no flags. Only the log and the error of a start are reworded. Programs that use package
// endpoint keep the flags: they have Config.Flags.

// kineFlagFor maps flags of the server to the flags of kine that set the same thing.
var kineFlagFor = map[string]string{
	"data-dir":                  "--endpoint",
	"datastore":                 "--endpoint",
	"listen-client-urls":        "--listen-address",
	"advertise-client-urls":     "--listen-address",
	"cert-file":                 "--server-cert-file", // kine's own --cert-file and --key-file are for Postgres
	"key-file":                  "--server-key-file",
	"auto-compaction-retention": "--compact-interval",
	"log-level":                 "--debug",
}

// settingFor maps each flag of the server to the flag or variable that the kine command takes for it.
var settingFor = sync.OnceValue(func() map[string]string {
	all := map[string]string{}
	kine := newCommandLine().set
	for _, name := range config.FlagNames() {
		variable := config.Variables(name)[0]
		switch {
		case kineFlagFor[name] != "":
			all[name] = kineFlagFor[name]
		case kine.Lookup(name) != nil, decidedByKine[variable] != "", !strings.HasPrefix(variable, "KEELSON_"):
		default:
			all[name] = variable
		}
	}
	return all
})

var (
	// otherCommand matches a command of keelson, to the end of its clause. The flags there are that command's.
	otherCommand = regexp.MustCompile(`(?m)\bkeelson [a-z].*?(\. |, or |$)`)
	// flagWord matches a flag, and the number that follows it as its value.
	flagWord = regexp.MustCompile(`(^|[ (])--([a-z0-9-]+)( \d\w*)?`)
)

// reword returns advice in which the server's flags are replaced by what the kine command takes.
func reword(advice string) string {
	if !strings.Contains(advice, "--") {
		return advice
	}
	advice = strings.ReplaceAll(advice, "Check --data-dir and --wal-dir", "Check --data-dir") // kine has no --wal-dir
	var b strings.Builder
	done := 0
	for _, command := range otherCommand.FindAllStringIndex(advice, -1) {
		b.WriteString(rewordFlags(advice[done:command[0]]))
		b.WriteString(advice[command[0]:command[1]])
		done = command[1]
	}
	return b.String() + rewordFlags(advice[done:])
}

func rewordFlags(text string) string {
	var settings []string
	text = flagWord.ReplaceAllStringFunc(text, func(word string) string {
		parts := flagWord.FindStringSubmatch(word)
		before, setting, value := parts[1], settingFor()[parts[2]], parts[3]
		if setting == "" {
			return word
		}
		settings = append(settings, setting)
		return before + setting + strings.Replace(value, " ", "=", 1)
	})
	for _, setting := range settings { // two flags, or a flag and its variable, may have become the same word
		twice := regexp.MustCompile(setting + " and " + setting + `([^\w-]|$)`)
		text = twice.ReplaceAllString(text, setting+"$1")
	}
	return text
}

// rewordedError is an error whose advice fits the kine command.
type rewordedError struct{ error }

func (e rewordedError) Error() string { return reword(e.error.Error()) }

func (e rewordedError) Unwrap() error { return e.error }
