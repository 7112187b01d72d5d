package nameplate

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

func (p *Plate) replace(data []byte) error {
	fd, err := unix.MemfdCreate(fileName, unix.MFD_CLOEXEC)
	if err != nil {
		return os.NewSyscallError("memfd_create", err)
	}
	draft := os.NewFile(uintptr(fd), fileName)
	_, err = draft.Write(data)
	if err = errors.Join(err, draft.Chmod(0o400)); err != nil {
		return errors.Join(err, draft.Close())
	}
	if p.file == nil {
		p.file = draft
		return nil
	}
	defer draft.Close()
	return os.NewSyscallError("dup3", unix.Dup3(fd, int(p.file.Fd()), unix.O_CLOEXEC))
}
