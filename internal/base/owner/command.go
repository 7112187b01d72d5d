package owner

import (
	"os"
	"os/user"
	"strconv"
	"sync"
	"sync/atomic"
)

// The state belongs to the process, as its user does. Only tests run several commands at once.
var (
	commands atomic.Int32
	mu       sync.Mutex
	warning  string
)

// BeginCommand makes root's new files get the owner of their directory, until end is called. end returns what the user must be told, or "".
func BeginCommand() (end func() (warning string)) {
	if os.Geteuid() != 0 {
		return func() string { return "" }
	}
	commands.Add(1)
	return func() string {
		commands.Add(-1)
		mu.Lock()
		defer mu.Unlock()
		text := warning
		warning = ""
		return text
	}
}

// InCommand reports whether root is running a command.
func InCommand() bool { return commands.Load() > 0 }

// Warn sets the warning with which the command ends. The first one counts, because it names the topmost path.
func Warn(text string) {
	mu.Lock()
	defer mu.Unlock()
	if warning == "" {
		warning = text
	}
}

// Name returns the name of a user, or else the number.
func Name(uid uint32) string {
	id := strconv.FormatUint(uint64(uid), 10)
	if u, err := user.LookupId(id); err == nil {
		return u.Username
	}
	return id
}
