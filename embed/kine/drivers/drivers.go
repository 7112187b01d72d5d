// Package drivers has the types that kine's endpoint.Config takes from kine's package of the same name.
package drivers

// PeerConfig is for kine's driver t4. It has no effect.
type PeerConfig struct{ BindAddress, AdvertiseAddress string }

// S3Config is for kine's driver t4. It has no effect.
type S3Config struct {
	Bucket, Folder, Endpoint, Region, AccessKey, SecretKey, SessionToken, Profile, CABundle string
}
