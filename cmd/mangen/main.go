// Mangen writes the man pages and the completion scripts of the packages.
//
//	mangen DIR VERSION UNIX-TIME
//
// It runs on the machine that builds a release, which may be unable to run the release's own programs.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli"
	"github.com/keelson-io/keelson/cmd/cli/command"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "mangen:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) != 3 {
		return errors.New("usage: mangen DIR VERSION UNIX-TIME")
	}
	dir, version := args[0], args[1]
	seconds, err := strconv.ParseInt(args[2], 10, 64)
	if err != nil {
		return err
	}
	files := cli.ManPages(version, time.Unix(seconds, 0))
	for _, shell := range []string{"bash", "zsh", "fish"} {
		var script strings.Builder
		if cli.Run(context.Background(), &command.Program{Args: []string{"completion", shell}, Stdout: &script, Stderr: os.Stderr}) != 0 {
			return fmt.Errorf("no completion for %s", shell)
		}
		files["keelson."+shell] = script.String()
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			return err
		}
	}
	return nil
}
