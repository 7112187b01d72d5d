package pg

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
)

// Superuser is the name of the superuser of every server.
const Superuser = "postgres"

// guardScript waits until this Go process exits for any reason. It then kills the processes whose working directory is under $1,
// and removes $1. The kill is needed because paused processes do not notice that their postmaster is gone.
const guardScript = `cat >/dev/null
for try in 1 2 3; do
	for cwd in $(find /proc/[0-9]*/cwd -maxdepth 0 -lname "$1/*" 2>/dev/null); do
		pid=${cwd#/proc/}
		kill -9 "${pid%/cwd}" 2>/dev/null
	done
	rm -rf "$1" 2>/dev/null && exit
done`

// workspace holds the files and settings that all servers of this process share.
type workspace struct {
	installation
	// dir holds the template data directory and the servers' directories. guardScript removes it.
	dir      string
	password string
	// guard is the pipe to guardScript's stdin. The pipe closes when this process exits, and that starts the script's cleanup.
	guard io.Closer

	mu   sync.Mutex
	made int // number of directories created
	tls  TLSFiles
}

// openWorkspace returns the workspace, and creates it on the first call. An error is cached too, because a retry would fail again.
var openWorkspace = sync.OnceValues(newWorkspace)

func newWorkspace() (*workspace, error) {
	found, err := findInstallation()
	if err != nil {
		return nil, err
	}
	tmp, err := filepath.EvalSymlinks(os.TempDir()) // /proc shows working directories with symlinks resolved
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp(tmp, "keelson-pg-")
	if err != nil {
		return nil, err
	}
	w := &workspace{installation: found, dir: dir, password: "s/" + rand.Text()}
	if w.guard, err = startGuard(dir); err != nil {
		return nil, err
	}
	if err := w.chown(dir); err != nil {
		return nil, err
	}
	if w.tls, err = w.makeTLS("tls"); err != nil {
		return nil, fmt.Errorf("keys for TLS: %w", err)
	}
	if err := w.makeTemplate(); err != nil {
		return nil, err
	}
	return w, nil
}

// startGuard starts the script that cleans up after this process. The script has its own session,
// so it survives a signal to this process's group. The init process reaps the script.
func startGuard(dir string) (io.Closer, error) {
	cmd := exec.Command("/bin/sh", "-c", guardScript, "guard", dir)
	cmd.Dir = "/"
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("start the guard of %s: %w", dir, err)
	}
	return in, nil
}

func (w *workspace) template() string { return filepath.Join(w.dir, "template") }

// makeTemplate creates the data directory that each new server copies.
func (w *workspace) makeTemplate() error {
	passwordFile := filepath.Join(w.dir, "password")
	secret, err := cheapSecret(w.password)
	if err != nil {
		return err
	}
	if err := w.writeFile(passwordFile, secret); err != nil {
		return err
	}
	_, err = run(context.Background(), w.command(w.dir, "initdb", "--pgdata="+w.template(), "--username="+Superuser,
		"--pwfile="+passwordFile, "--auth=scram-sha-256", "--encoding=UTF8", "--no-locale", "--no-sync", "--no-instructions"))
	return err
}

// newDir creates a directory for a server or a pgbouncer. The directory's name ends in a unique number.
func (w *workspace) newDir(kind string) (string, error) {
	w.mu.Lock()
	w.made++
	dir := filepath.Join(w.dir, fmt.Sprintf("%s%d", kind, w.made))
	w.mu.Unlock()
	if err := os.Mkdir(dir, 0o700); err != nil {
		return "", err
	}
	return dir, w.chown(dir)
}
