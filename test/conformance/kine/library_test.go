package kine

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

// build compiles testdata/distro in the given module, and returns the program's path.
// It first rewrites the program's imports of kine's packages, so that their paths begin with prefix.
// It uses the build tags of the module's server, if there are any, to share the compiled packages.
func build(t *testing.T, module, prefix string) string {
	tags, _ := os.ReadFile(module + "/cmd/keelson/build-tags")
	source, err := os.ReadFile("testdata/distro/main.go")
	assert.OK(t, err)
	program := t.TempDir() + "/distro"
	assert.OK(t, os.WriteFile(program+".go", bytes.ReplaceAll(source, []byte(kinePackages), []byte(prefix)), 0o600))
	args := []string{"build", "-C", module, "-tags=" + string(bytes.TrimSpace(tags)), "-ldflags=-s", "-o", program, program + ".go"}
	if out, err := exec.CommandContext(t.Context(), "go", args...).CombinedOutput(); err != nil {
		t.Fatalf("go build: %v\n%s", err, out)
	}
	return program
}

const kinePackages = "github.com/k3s-io/kine/pkg/"

func TestOnlyImportPathsChange(t *testing.T) {
	kine, keelson := build(t, "../../peers/kine", kinePackages), build(t, "../../..", "github.com/keelson-io/keelson/embed/kine/")
	cert, key := kinetest.Certificate(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		dir := shortdir.New(t)
		for i, program := range []string{kine, keelson, keelson} {
			args := []string{dir, d.URL, cert, key}
			if program == kine {
				args = append(args, "wait") // if kine's first server stops late, it removes the socket of the second
			}
			spawn(t, program, args...).exits(0, fmt.Sprintf(
				"earlier runs: %d; [unix://kine.sock] [unixs://kine.sock]; elect: %v; key exists; revision 1 doesnt match; etcdwrapper: key not found\n", i, d.URL != ""))
		}
	})
}
