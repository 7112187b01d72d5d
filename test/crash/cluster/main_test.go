package cluster

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/internal/base/testseed"
)

var (
	binDir      = flag.String("bin", "../../../.build/bin", "directory of the servers' binaries")
	serverName  = flag.String("server", cmp.Or(os.Getenv("CLUSTER_SERVER"), "keelson"), "binary to test, in -bin or with a path; CLUSTER_SERVER in the environment is the same")
	serverFlags = flag.String("server-flags", os.Getenv("CLUSTER_SERVER_FLAGS"), "more flags for each server, between blanks; CLUSTER_SERVER_FLAGS is the same")
	long        = flag.Bool("long", os.Getenv("CLUSTER_LONG") != "", "all faults, on three and on five members, several times")
	seed        = flag.Uint64("seed", testseed.Value(), "seed of everything random")
)

// insideEnv is set once the tests run in their namespaces. Its value is the directory for saved logs.
const insideEnv = "CLUSTER_INSIDE"

// init reserves the main thread for the main goroutine. Otherwise inNamespace could run on the main thread.
// inNamespace ends the thread that it runs on, and the main thread must not exit.
func init() { runtime.LockOSThread() }

func TestMain(m *testing.M) {
	flag.Parse()
	if os.Getenv(insideEnv) == "" {
		os.Exit(reexec())
	}
	if err := setUpNamespaces(); err != nil {
		fmt.Fprintln(os.Stderr, "cluster:", err)
		os.Exit(1)
	}
	os.Exit(m.Run())
}

// reexec runs this binary again in new namespaces. When the new process exits, the kernel kills all of its descendants.
func reexec() int {
	scratch, err := os.MkdirTemp("", "cluster-")
	if err != nil {
		fmt.Fprintln(os.Stderr, "cluster:", err)
		return 1
	}
	defer os.RemoveAll(scratch)
	cmd := exec.Command("/proc/self/exe", os.Args[1:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	cmd.Env = append(os.Environ(), insideEnv+"="+os.TempDir(), "TMPDIR="+scratch)
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS | syscall.CLONE_NEWPID,
		Pdeathsig:  syscall.SIGKILL,
	}
	if os.Geteuid() != 0 {
		cmd.SysProcAttr.Cloneflags |= syscall.CLONE_NEWUSER
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Geteuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Getegid(), Size: 1}}
	}
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	if err := cmd.Start(); err != nil {
		fmt.Fprintln(os.Stderr, "cluster: the tests need namespaces, as root or with those of users allowed:", err)
		return 1
	}
	go func() {
		<-signals
		_ = cmd.Process.Kill() // the process may have exited already
	}()
	err = cmd.Wait()
	var exit *exec.ExitError
	switch {
	case err == nil:
		return 0
	case errors.As(err, &exit) && exit.Exited():
		return exit.ExitCode()
	}
	fmt.Fprintln(os.Stderr, "cluster:", err)
	return 1
}

// setUpNamespaces makes the mounts private and brings up the loopback interface.
func setUpNamespaces() error {
	if err := syscall.Mount("none", "/", "", syscall.MS_REC|syscall.MS_PRIVATE, ""); err != nil {
		return fmt.Errorf("keep mounts private: %w", err)
	}
	if _, err := exec.LookPath("ip"); err != nil {
		return fmt.Errorf("the command ip is missing (Debian and Ubuntu: apt-get install iproute2): %w", err)
	}
	return ip(nil, "link set lo up")
}

// binary returns the absolute path of a server's executable.
func binary(t *testing.T, path string) string {
	t.Helper()
	if !strings.Contains(path, "/") {
		path = filepath.Join(*binDir, path)
	}
	path, err := filepath.Abs(path)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v: make build builds keelson, make peers builds etcd, make clock-server and make clock-etcd those whose clocks can be set", err)
	}
	return path
}
