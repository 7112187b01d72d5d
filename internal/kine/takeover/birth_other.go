//go:build !linux

package takeover

func birthTime(string) int64 { return 0 }
