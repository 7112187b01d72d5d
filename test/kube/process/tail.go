package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// tailWidth is the length at which Tail truncates a line. Some components log whole objects on one line.
const tailWidth = 400

// Tail returns the last lines of a file with its name as a heading, for failure messages.
func Tail(file string, lines int) string {
	b, err := os.ReadFile(file)
	if err != nil {
		return fmt.Sprintf("---- %s: %v\n", filepath.Base(file), err)
	}
	all := strings.Split(strings.TrimRight(string(b), "\n"), "\n")
	all = all[max(0, len(all)-lines):]
	for i, line := range all {
		if len(line) > tailWidth {
			all[i] = line[:tailWidth] + "…"
		}
	}
	return fmt.Sprintf("---- the end of %s\n%s\n", filepath.Base(file), strings.Join(all, "\n"))
}
