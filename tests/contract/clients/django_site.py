"""A Django project in one file. It uses its database, forks as `gunicorn --preload` does, and then serves HTTP."""

import json
import os
import sys
from wsgiref.simple_server import make_server

import django
import pymysql
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, models, transaction
from django.http import HttpResponse
from django.urls import path

pymysql.install_as_MySQLdb()
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": json.loads(sys.argv[1])})
django.setup()


class Write(models.Model):
    class Meta:
        app_label, db_table = "shop", "writes"


@transaction.atomic
def write(request, row):
    Write.objects.create(id=row)
    return HttpResponse(connection.route.endpoint)


urlpatterns = [path("<int:row>", write)]
Write.objects.count()
connection.close()
if child := os.fork():
    os.waitpid(child, 0)
else:
    with make_server("127.0.0.1", 0, get_wsgi_application()) as server:
        print(server.server_port, flush=True)
        server.serve_forever()
