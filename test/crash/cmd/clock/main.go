// Command clock writes a build overlay that lets tests shift a program's wall clock. The overlay patches the "time" package.
// The patch is needed because Go reads the clock without the C library, so a tool like libfaketime cannot intercept the call.
//
//	go run ./cmd/clock DIR
//	go build -overlay DIR/overlay.json ...
//
// The built program polls the file $CLOCK_FILE for an offset in seconds. After each change it logs the new time to
// standard error. The monotonic clock is unaffected, just as when an administrator changes the system time.
package main

import (
	_ "embed"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// reader is the source file that the overlay adds to package time. Its code reads the offset from $CLOCK_FILE.
//
//go:embed jump.go.txt
var reader string

// clockRead is the code in time.Now that reads the clock.
const clockRead = "\tsec, nsec, mono := runtimeNow()\n\tif mono == 0 {\n"

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: clock DIR")
		os.Exit(2)
	}
	if err := write(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "clock:", err)
		os.Exit(1)
	}
}

func write(dir string) error {
	root, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		return fmt.Errorf("go env GOROOT: %w", err)
	}
	pkg := filepath.Join(strings.TrimSpace(string(root)), "src", "time")
	source, err := os.ReadFile(filepath.Join(pkg, "time.go"))
	if err != nil {
		return err
	}
	if n := strings.Count(string(source), clockRead); n != 1 {
		return fmt.Errorf("time.Now of this Go is not the one that this program knows: the place to change is there %d times", n)
	}
	changed := strings.Replace(string(source), clockRead, strings.Replace(clockRead, "\n", "\n\tsec += jumped.Load()\n", 1), 1)
	if dir, err = filepath.Abs(dir); err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	overlay := map[string]string{}
	for name, text := range map[string]string{"time.go": changed, "jump.go": reader} {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			return err
		}
		overlay[filepath.Join(pkg, name)] = path
	}
	b, err := json.MarshalIndent(map[string]any{"Replace": overlay}, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "overlay.json"), b, 0o644)
}
