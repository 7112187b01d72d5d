package device

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
)

// Both images are sparse. The scratch file system has room for a full disk.
const (
	diskSize    = "2G"
	scratchSize = "3G"
)

// cleanup is a shell script that waits for the end of its input, and then removes the device in the directory $1.
// The unmounts are lazy, because a killed server may not have ended yet. The kernel frees a loop device after its last use.
const cleanup = `
read -r _
set -e
cd "$1"
if mountpoint -q scratch; then fsfreeze --unfreeze scratch 2>/dev/null || true; fi
for dir in disk scratch; do
	if mountpoint -q $dir; then umount --lazy $dir; fi
done
rm -f scratch.img copy.img
`

// Device is a mounted disk.
type Device struct {
	dir     string
	cleaner *exec.Cmd    // runs cleanup
	input   io.Closer    // the cleaner's input
	output  bytes.Buffer // the cleaner's errors
	stalled bool
}

// New makes an empty disk, and keeps its files in dir. The caller must call Close.
func New(dir string) (*Device, error) {
	if os.Geteuid() != 0 {
		return nil, errors.New("make a disk: a loop device needs root")
	}
	if _, err := os.Stat("/dev/loop-control"); err != nil {
		return nil, fmt.Errorf("make a disk: this machine has no loop devices: %w", err)
	}
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, fmt.Errorf("make a disk: %w", err)
	}
	d := &Device{dir: dir}
	// New directories cannot be the mount points of other file systems, which the cleaner would unmount.
	if err := errors.Join(os.Mkdir(d.scratch(), 0o755), os.Mkdir(d.Dir(), 0o755)); err != nil {
		return nil, fmt.Errorf("make a disk: %w", err)
	}
	if err := d.startCleaner(); err != nil {
		return nil, fmt.Errorf("make a disk: %w", err)
	}
	// Without these options the kernel fills the inode tables in the background, and those writes would count.
	const notLazy = "lazy_itable_init=0,lazy_journal_init=0"
	scratchImage := filepath.Join(dir, "scratch.img")
	err = run(
		command{"mkfs.ext4", "-q", "-E", notLazy, scratchImage, scratchSize},
		command{"mount", "-o", "loop,noatime", scratchImage, d.scratch()},
		command{"mkfs.ext4", "-q", "-E", notLazy, d.image(), diskSize},
		d.mount())
	if err != nil {
		return nil, errors.Join(fmt.Errorf("make a disk on a loop device: %w", err), d.Close())
	}
	return d, nil
}

func (d *Device) startCleaner() (err error) {
	d.cleaner = exec.Command("sh", "-c", cleanup, "sh", d.dir)
	d.cleaner.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // Ctrl-C must not reach it
	d.cleaner.Stderr = &d.output
	if d.input, err = d.cleaner.StdinPipe(); err != nil {
		return err
	}
	return d.cleaner.Start()
}

// Dir returns the directory on which the disk is mounted.
func (d *Device) Dir() string { return filepath.Join(d.dir, "disk") }

func (d *Device) scratch() string { return filepath.Join(d.dir, "scratch") }
func (d *Device) image() string   { return filepath.Join(d.scratch(), "disk.img") }
func (d *Device) mount() command  { return command{"mount", "-o", "loop", d.image(), d.Dir()} }

// Close ends a stall, and removes the disk with its data.
func (d *Device) Close() error {
	d.stalled = false
	if err := errors.Join(d.input.Close(), d.cleaner.Wait()); err != nil {
		return fmt.Errorf("remove the disk in %s: %w: %s", d.dir, err, &d.output)
	}
	return nil
}

// Stall makes every write to the device wait until Resume.
func (d *Device) Stall() error {
	if d.stalled {
		return nil
	}
	// On a directory that is not a mount point, fsfreeze would freeze the machine's own file system.
	err := run(command{"mountpoint", d.scratch()}, command{"fsfreeze", "--freeze", d.scratch()})
	d.stalled = err == nil
	return err
}

// Resume ends a stall, if there is one.
func (d *Device) Resume() error {
	if !d.stalled {
		return nil
	}
	d.stalled = false
	return run(command{"fsfreeze", "--unfreeze", d.scratch()})
}

// CutPower loses all writes that have not reached the device, and mounts the disk again. The device has no cache of its own to lose.
//
// pid is the only process that uses the disk, and gone is closed when it has ended. CutPower kills it while the device stalls, so it
// never sees a sync succeed that the cut then loses. The process may have ended before the call.
func (d *Device) CutPower(pid int, gone <-chan struct{}) error {
	if err := d.Stall(); err != nil {
		return err
	}
	copied := filepath.Join(d.dir, "copy.img")
	var err error
	select {
	case <-gone: // another process may have the pid by now
	default:
		err = syscall.Kill(pid, syscall.SIGKILL)
	}
	err = errors.Join(err, run(command{"cp", "--sparse=always", d.image(), copied}), d.Resume())
	if err != nil {
		return fmt.Errorf("cut the power: %w", err)
	}
	<-gone
	return run(command{"umount", d.Dir()}, command{"mv", copied, d.image()}, d.mount())
}

// Sync writes the disk's page cache to the device.
func (d *Device) Sync() error { return run(command{"sync", "--file-system", d.Dir()}) }

// Writes counts the requests that a device has completed.
type Writes struct {
	// Bytes includes the file system's journal and metadata.
	Bytes int64
	// Flushes is the number of requests to flush the device's cache.
	Flushes int64
}

// Count returns the writes that reach the device while f runs.
func (d *Device) Count(f func() error) (Writes, error) {
	before, err := d.counters()
	if err != nil {
		return Writes{}, err
	}
	if err := f(); err != nil {
		return Writes{}, err
	}
	after, err := d.counters()
	return Writes{after.Bytes - before.Bytes, after.Flushes - before.Flushes}, err
}

// counters reads the device's file "stat". Linux describes it in Documentation/block/stat.rst.
func (d *Device) counters() (Writes, error) {
	const sectorsField, flushesField, sectorSize = 6, 15, 512
	number, err := exec.Command("mountpoint", "--fs-devno", d.Dir()).Output()
	if err != nil {
		return Writes{}, fmt.Errorf("find the device of %s: %w", d.Dir(), err)
	}
	stat, err := os.ReadFile(filepath.Join("/sys/dev/block", strings.TrimSpace(string(number)), "stat"))
	if err != nil {
		return Writes{}, fmt.Errorf("count the device's writes: %w", err)
	}
	fields := strings.Fields(string(stat))
	if len(fields) <= flushesField {
		return Writes{}, errors.New("count the device's flushes: that needs Linux 5.5")
	}
	sectors, sectorsErr := strconv.ParseInt(fields[sectorsField], 10, 64)
	flushes, flushesErr := strconv.ParseInt(fields[flushesField], 10, 64)
	return Writes{sectors * sectorSize, flushes}, errors.Join(sectorsErr, flushesErr)
}

// command is a program with its arguments.
type command []string

// run runs the commands in order, and stops at the first failure.
func run(commands ...command) error {
	for _, c := range commands {
		if out, err := exec.Command(c[0], c[1:]...).CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w: %s", strings.Join(c, " "), err, bytes.TrimSpace(out))
		}
	}
	return nil
}
