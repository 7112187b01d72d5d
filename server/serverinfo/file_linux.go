package serverinfo

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

func (f *File) replace(data []byte) error {
	fd, err := unix.MemfdCreate(fileName, unix.MFD_CLOEXEC)
	if err != nil {
		return os.NewSyscallError("memfd_create", err)
	}
	draft := os.NewFile(uintptr(fd), fileName)
	_, err = draft.Write(data)
	if err = errors.Join(err, draft.Chmod(0o400)); err != nil {
		return errors.Join(err, draft.Close())
	}
	if f.file == nil {
		f.file = draft
		return nil
	}
	defer draft.Close()
	return os.NewSyscallError("dup3", unix.Dup3(fd, int(f.file.Fd()), unix.O_CLOEXEC))
}
