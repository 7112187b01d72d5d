//go:build !linux

package nameplate

func (p *Plate) replace([]byte) error { return nil }
