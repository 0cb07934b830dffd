"""For each case in a file, prints the address at which openstacksdk lists servers, or its error."""
import json
import os
import sys

import openstack

for folder, variables in json.load(open(sys.argv[1])):
    os.environ.clear()
    os.environ.update(variables)
    try:
        config = openstack.config.OpenStackConfig(
            config_files=[f"{folder}/clouds.yaml"],
            secure_files=[f"{folder}/secure.yaml"],
            vendor_files=[f"{folder}/clouds-public.yaml"],
        )
        print(openstack.connection.Connection(config=config.get_one()).compute.get("/servers").url)
    except Exception as error:
        print(type(error).__name__)
