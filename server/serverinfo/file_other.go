//go:build !linux

package serverinfo

func (f *File) replace([]byte) error { return nil }
