package adminpb

// StoreKey is the key of the metadata that name the store in an administrator's call of keelson.v1.Heal.
const StoreKey = "keelson-store-bin"
