package kine

import (
	"bytes"
	"debug/buildinfo"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/embed/kine/drivers/sqlite"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/statedb"
)

const root = "../../.."

func read(t *testing.T, path string) []byte {
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	return data
}

// build compiles testdata/distro with the go.mod of the given module, and returns the program's path.
func build(t *testing.T, module string, flags ...string) string {
	source, err := filepath.Abs("testdata/distro/main.go")
	assert.OK(t, err)
	program := t.TempDir() + "/distro"
	args := slices.Concat([]string{"build", "-C", module, "-ldflags=-s", "-o", program}, flags, []string{source})
	if out, err := exec.CommandContext(t.Context(), "go", args...).CombinedOutput(); err != nil {
		t.Fatalf("go build: %v\n%s", err, out)
	}
	return program
}

// switchedModule returns the directory of a module that requires kine, and has the manual's replace directives.
func switchedModule(t *testing.T) string {
	dir := t.TempDir()
	checkout, err := filepath.Abs(root)
	assert.OK(t, err)
	directives := regexp.MustCompile(`(?m)^replace .* => \.\./keelson.*\n`).FindAll(read(t, root+"/docs/advanced/embed.md"), -1)
	assert.Equal(t, len(directives), 2)
	goMod := "module example.com/distro\ngo 1.27.0\nrequire github.com/k3s-io/kine v0.18.0\n" + string(bytes.Join(directives, nil))
	goMod = strings.ReplaceAll(goMod, "../keelson", checkout)
	assert.OK(t, os.WriteFile(dir+"/go.mod", []byte(goMod), 0o600))
	assert.OK(t, os.WriteFile(dir+"/go.sum", read(t, root+"/go.sum"), 0o600))
	return dir
}

func linksKeelson(t *testing.T, program string) bool {
	info, err := buildinfo.ReadFile(program)
	assert.OK(t, err)
	return slices.ContainsFunc(info.Deps, func(m *debug.Module) bool { return m.Path == "github.com/keelson-io/keelson" })
}

func TestOnlyGoModChanges(t *testing.T) {
	kine := build(t, "../../peers/kine", "-tags=")
	// -mod=mod adds Keelson's requirements, as go mod tidy does. The server's build tags let the build reuse its compiled packages.
	keelson := build(t, switchedModule(t), "-mod=mod", "-tags="+strings.TrimSpace(string(read(t, root+"/cmd/keelson/build-tags"))))
	assert.Equal(t, linksKeelson(t, kine), false)
	assert.Equal(t, linksKeelson(t, keelson), true)

	t.Run("as kubesolo", func(t *testing.T) { upgradeAndRollBack(t, kine, keelson) })

	cert, key := kinetest.Certificate(t)
	kinetest.Each(t, func(t *testing.T, d kinetest.Database) {
		dir := shortdir.New(t)
		for i, program := range []string{kine, keelson, keelson} {
			args := []string{dir, launch.KineEndpoint(d.URL), cert, key}
			if program == kine {
				args = append(args, "wait") // if kine's first server stops late, it removes the socket of the second
			}
			p := spawn(t, program, args...)
			p.exits(0, fmt.Sprintf(
				"earlier runs: %d; [unix://kine.sock] [unixs://kine.sock]; elect: %v; key exists; revision 1 doesnt match; etcdwrapper: key not found\n", i, d.URL != ""))
			p.await("parameters: " + sqlite.DefaultParams + "\n")
		}
	})
}

// upgradeAndRollBack takes the steps of kubesolo's upgrade, from kine to Keelson and then from Keelson to Keelson. Each is rolled back.
func upgradeAndRollBack(t *testing.T, kine, keelson string) {
	file := statedb.File(kinetest.File(t).File)
	for i, old := range []string{kine, keelson} {
		p := spawn(t, old, "serve", string(file))
		revision := etcdtest.Create(t, p.client(), fmt.Sprint("/r/", i), "v")
		want := values(t, p.client())
		copied := file.AwaitCopy(t, statedb.VacuumInto, revision)
		spawn(t, keelson, "try", string(copied)).exits(0, fmt.Sprintf("the copy is at revision %d\n", revision))
		if old == keelson {
			edited := kinetest.Database{File: string(file.AwaitCopy(t, statedb.VacuumInto, revision))}
			edited.Query(t, "UPDATE keelson_keys SET version = 9")
			spawn(t, keelson, "try", edited.File).exits(2, "checksum")
		}
		p.stop()

		p = spawn(t, keelson, "serve", string(file))
		file.AwaitCopy(t, statedb.VacuumInto, etcdtest.Create(t, p.client(), "/r/undone", "v"))
		p.stop()

		file.Remove(t)
		assert.OK(t, os.Rename(string(copied), string(file)))
		p = spawn(t, old, "serve", string(file))
		assert.Equal(t, values(t, p.client()), want)
		p.stop()
	}
}
